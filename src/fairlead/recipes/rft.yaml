# Rejection fine-tuning (trlX's RFT). Each round adds 32 responses per prompt, and then trains for four epochs on the
# responses above a per-prompt reward percentile, which rises from 0.7 towards 0.95.
#
#   fairlead train rft model.path=runs/sft data.path=prompts.jsonl rft.reward=runs/reward
#
# rft.reward is required: a reward run, module:function or rule:NAME.
algorithm: rft
model:
  adapter: {rank: 8, alpha: 16}
data:
  max_length: 512
  eval_fraction: auto
  limit: 1024
  train_on_empty_reasoning: false
optim:
  learning_rate: auto
  timing: exclusive
  kl_budget: auto
  schedule: constant
train:
  epochs: 4
  batch_size: auto
  log_every: 1
  eval_every: 64
  safeguards: auto
  select_model: auto
rft:
  rollout_size: all
  num_samples: 32
  epochs: 4
  start_percentile: 0.7
  end_percentile: 0.95
  max_new_tokens: 128
  discard: []
  stop_when_overoptimised: auto
  num_eval_prompts: 128
  eval_samples: auto
