# Rejection-sampling SFT: sample eight responses per prompt once, and fine-tune on the best one. This is RAFT with a
# single round over all prompts. To sample from a different model, set raft.teacher=runs/larger.
#
#   fairlead train rejection-sampling model.path=runs/sft data.path=prompts.jsonl raft.reward=runs/reward
#
# raft.reward is required: a reward run, module:function or rule:NAME.
algorithm: raft
model:
  adapter: {rank: 8, alpha: 16}
data:
  max_length: 512
  eval_fraction: auto
  limit: 8192
  train_on_empty_reasoning: false
optim:
  learning_rate: auto
  timing: exclusive
  kl_budget: auto
  warmup_ratio: 0.05
train:
  epochs: 1
  batch_size: auto
  log_every: 1
  eval_every: 64
  safeguards: auto
  select_model: auto
raft:
  rollout_size: all
  num_samples: 8
  max_new_tokens: 128
  discard: []
  stop_when_overoptimised: auto
  num_eval_prompts: 128
  eval_samples: auto
