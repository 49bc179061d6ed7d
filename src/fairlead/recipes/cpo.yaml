# Contrastive preference optimisation (CPO) of an SFT model: DPO without a reference model, plus an SFT loss on the
# chosen responses.
#
#   fairlead train cpo model.path=runs/sft data.path=pairs.jsonl
algorithm: cpo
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
  select_model: auto
cpo:
  beta: 0.1
