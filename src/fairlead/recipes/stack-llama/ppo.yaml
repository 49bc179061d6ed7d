# StackLLaMA, stage 3 of 3: PPO on 100,000 questions, with an int8 base model and LoRA of rank 16. The reference model
# (adapters disabled) and the reward model (its own adapter and head) share the policy's base weights.
# stack-llama/sft.yaml lists all stages.
#
# Hardware: the source used 3 x 8 A100 GPUs (80 GB) for 20 hours, and its reward levelled off after about 1,000 rounds.
# This recipe has not been run at full size.
# One GPU of 24 GB: `fairlead train stack-llama/ppo`, 19.5 GB estimated.
#
# Differences from the source:
# - A response ends at its EOS token. The source sets eos_token_id=100_000, outside the vocabulary, so every response
#   runs to its length limit and the text after the EOS token is scored too.
# - Each length limit is sampled between 32 and 128 tokens (127 in the source).
# - There is no LoRA dropout (0.05 in the source), because it would add noise to the comparison of policy and reference.
# - A round and a batch are both 64 questions, which corresponds to 8 on each of 8 GPUs. train.steps is 1,000 rounds of
#   4 epochs.
# - target_kl is 0.15, because the source stops at 1.5 times its target of 0.1. The source uses a different KL
#   estimator.
# - A token with a probability ratio above 10 is masked out and ends the round. The source skips the whole batch.
# - Gradients are clipped to norm 1.
algorithm: ppo
run: {directory: runs/stack-llama}
model:
  path: runs/stack-llama/sft-merged
  quantize: 8bit
  adapter: {rank: 16, alpha: 32, target_modules: [q_proj, v_proj]}
data:
  path: data/stack-exchange-paired
  template: question-answer
  max_length: 640
  max_prompt_length: 511
  limit: 100000
  eval_fraction: 0.002
optim:
  name: adam
  learning_rate: 1.4e-5
  betas: [0.9, 0.999]
  schedule: constant
train:
  steps: 4000
  batch_size: 64
  eval_every: 100
ppo:
  reward: runs/stack-llama/reward
  reward_baseline: 0.0
  rollout_size: 64
  epochs: 4
  min_response_limit: 32
  max_new_tokens: 128
  kl_coef: 0.2
  adaptive_kl: {target: 6, horizon: 10000}
  gamma: 1.0
  gae_lambda: 0.95
  clip_range: 0.2
  value_clip_range: 0.2
  value_coef: 0.1
  target_kl: 0.15
  ratio_threshold: 10.0
