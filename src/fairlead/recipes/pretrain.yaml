# Language modelling on plain text, from a .jsonl or .txt file.
#
#   fairlead train pretrain model.path=MODEL data.path=texts.jsonl
#
# To start from random weights, set model.scratch.hidden_size=256 instead of model.path.
algorithm: pretrain
data:
  max_length: 1024
  packing: wrapped
  eval_fraction: auto
optim:
  learning_rate: auto
  timing: exclusive
  weight_decay: 0.1
  warmup_ratio: 0.02
  min_learning_rate_ratio: 0.1
train:
  steps: auto
  batch_size: auto
  log_every: 10
  eval_every: 500
