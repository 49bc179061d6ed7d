# KTO of an SFT model, on single responses that are labelled good or bad. It also accepts pairs, using the chosen
# response as good and the rejected one as bad.
#
#   fairlead train kto model.path=runs/sft data.path=labelled.jsonl
algorithm: kto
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
kto:
  beta: 0.1
  desirable_weight: auto
  undesirable_weight: auto
