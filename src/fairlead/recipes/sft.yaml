# Supervised fine-tuning on responses, packed without padding, with the LoRA rank of StackLLaMA.
#
#   fairlead train sft model.path=MODEL data.path=demonstrations.jsonl
algorithm: sft
model:
  adapter: {rank: 16, alpha: 32}
data:
  max_length: 1024
  cut_conversations: true
  eval_fraction: auto
  min_score: best
  loss_on: assistant
  train_on_empty_reasoning: false
optim:
  learning_rate: auto
  timing: exclusive
  warmup_ratio: 0.03
train:
  steps: auto
  batch_size: auto
  log_every: 1
  eval_every: 200
  select_model: auto
