# Reward-ranked fine-tuning (RAFT). Each round samples eight responses per prompt and fine-tunes on the one with the
# highest reward. No response is cleaned or discarded; raft/align has the filters of the paper.
#
#   fairlead train raft model.path=runs/sft data.path=prompts.jsonl raft.reward=runs/reward
#
# raft.reward is required: a reward run, module:function or rule:NAME.
algorithm: raft
model:
  adapter: {rank: 16, alpha: 32}
data:
  max_length: 384
  max_prompt_length: 256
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
raft:
  rollout_size: auto
  generation_batch_size: auto
  max_new_tokens: 128
  num_samples: 8
  temperature: 1.0  # Imitating samples of a lower temperature sharpens the policy in every round.
  discard: []
  stop_when_overoptimised: auto
  num_eval_prompts: 128
  eval_samples: auto
  early_stopping_rounds: null
