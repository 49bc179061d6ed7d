# Direct preference optimisation (DPO) of an SFT model. The reference is the starting model; with LoRA, it is the same
# model with the new adapter disabled.
#
#   fairlead train dpo model.path=runs/sft data.path=pairs.jsonl
algorithm: dpo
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
dpo:
  beta: 0.1
