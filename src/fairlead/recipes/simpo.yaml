# SimPO of an SFT model. It uses the mean log-probability per token as the reward and needs no reference model.
#
#   fairlead train simpo model.path=runs/sft data.path=pairs.jsonl
algorithm: simpo
model:
  adapter: {rank: 8, alpha: 16}
data:
  max_length: 1024
  eval_fraction: auto
  train_on_empty_reasoning: false
optim:
  learning_rate: auto
  timing: exclusive
  warmup_ratio: 0.1
train:
  steps: auto
  batch_size: auto
  log_every: 1
  eval_every: 100
  safeguards: auto
  select_model: auto
simpo:
  beta: 2.0
  gamma: 1.0
