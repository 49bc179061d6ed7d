# Train a reward model on preference pairs with the Bradley-Terry loss.
#
#   fairlead train reward model.path=runs/sft data.path=pairs.jsonl
algorithm: reward
model:
  adapter: {rank: 8, alpha: 32, dropout: 0.0}
data:
  max_length: 1024
  truncate_prompts: true
  eval_fraction: auto
optim:
  learning_rate: auto
  timing: exclusive
  schedule: linear
  warmup_ratio: 0.03
train:
  steps: auto
  batch_size: auto
  log_every: 1
  eval_every: 200
reward:
  head_init: zero
