# REINFORCE++: PPO's clipped objective without a value model. Advantages are whitened over each round, and the KL
# penalty is part of the reward.
#
#   fairlead train reinforce model.path=runs/sft data.path=prompts.jsonl reinforce.reward=runs/reward
#
# reinforce.reward is required: a reward run, module:function or rule:NAME.
algorithm: reinforce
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
reinforce:
  num_samples: auto
  group_baseline: true
  rollout_size: auto
  generation_batch_size: auto
  epochs: 1
  max_new_tokens: 128
  kl_coef: 0.05
  stop_when_overoptimised: auto
  num_eval_prompts: 128
  eval_samples: auto
  reward_scaling: running
  reward_center: true
