# ORPO: supervised fine-tuning and preference optimisation of a base model in one stage, without a reference model.
#
#   fairlead train orpo model.path=MODEL data.path=pairs.jsonl
algorithm: orpo
model:
  adapter: {rank: 16, alpha: 32}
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
orpo:
  weight: 0.1
