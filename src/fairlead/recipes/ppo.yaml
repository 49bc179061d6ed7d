# PPO with a value head on the policy's backbone and a per-token KL penalty in the reward.
#
#   fairlead train ppo model.path=runs/sft data.path=prompts.jsonl ppo.reward=runs/reward
#
# ppo.reward is required: a reward run, module:function or rule:NAME.
algorithm: ppo
model:
  adapter: {rank: 8, alpha: 16}
data:
  max_length: 512
  eval_fraction: auto
  train_on_empty_reasoning: false
optim:
  learning_rate: auto
  timing: exclusive
  kl_budget: auto
  schedule: constant
train:
  steps: auto
  batch_size: auto
  log_every: 1
  eval_every: 40
  safeguards: auto
  select_model: auto
ppo:
  num_samples: auto
  group_baseline: true
  rollout_size: auto
  generation_batch_size: auto
  epochs: 1
  max_new_tokens: 128
  value_coef: 0.01  # With more, the gradient of a new value head dominates that of the policy.
  kl_coef: 0.05
  stop_when_overoptimised: auto
  num_eval_prompts: 128
  eval_samples: auto
  reward_scaling: running
  reward_center: true
