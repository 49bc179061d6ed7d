# REINFORCE with a leave-one-out baseline (RLOO): four responses per prompt, no value model, and the KL penalty in the
# reward.
#
#   fairlead train rloo model.path=runs/sft data.path=prompts.jsonl rloo.reward=runs/reward
#
# rloo.reward is required: a reward run, module:function or rule:NAME.
algorithm: rloo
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
  eval_every: 20
  safeguards: auto
  select_model: auto
rloo:
  num_samples: 4
  rollout_size: auto
  generation_batch_size: auto
  max_new_tokens: 128
  kl_coef: 0.05
  stop_when_overoptimised: auto
  num_eval_prompts: 128
  eval_samples: auto
  reward_scaling: running
  reward_center: true
