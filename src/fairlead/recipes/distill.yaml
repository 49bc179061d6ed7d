# On-policy distillation: the student samples responses, and learns the teacher's distribution at each of their tokens.
#
#   fairlead train distill model.path=STUDENT distill.teacher=TEACHER data.path=prompts.jsonl
#
# distill.teacher is required, and needs the student's vocabulary.
algorithm: distill
model:
  adapter: {rank: 16, alpha: 32}
data:
  max_length: 1024
  eval_fraction: auto
  train_on_empty_reasoning: false
optim:
  learning_rate: auto
  timing: exclusive
  warmup_ratio: 0.03
train:
  steps: auto
  batch_size: 16
  log_every: 1
  eval_every: 100
  select_model: auto
distill:
  generation_batch_size: auto
  max_new_tokens: 256
