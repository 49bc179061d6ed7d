# Online DPO. The policy samples several responses per prompt, and those with the highest and lowest reward form a
# preference pair.
#
#   fairlead train online-dpo model.path=runs/sft data.path=prompts.jsonl online_dpo.reward=runs/reward
#
# online_dpo.reward is required: a reward run, module:function or rule:NAME.
#
# For iterative DPO as in LMFlow, add:
#
#   online_dpo.rollout_size=2048 online_dpo.epochs=2
#   online_dpo.reference=round online_dpo.reset_optimizer=true
algorithm: online_dpo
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
online_dpo:
  rollout_size: auto
  generation_batch_size: auto
  num_samples: 8
  pairs: max_min
  max_new_tokens: 128
  discard: []
  stop_when_overoptimised: auto
  num_eval_prompts: 128
  eval_samples: auto
  reward_scaling: running
