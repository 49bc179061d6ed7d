# Binary classifier optimisation (BCO) of an SFT model, on single responses that are labelled good or bad.
#
#   fairlead train bco model.path=runs/sft data.path=labelled.jsonl
algorithm: bco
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
bco:
  beta: 0.1
