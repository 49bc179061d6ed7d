# StackLLaMA, stage 2 of 3: train a reward model for one epoch on 100,000 pairs of Stack Exchange answers, with another
# 50,000 held out. It uses LoRA of rank 8 on the merged SFT model in bfloat16. stack-llama/sft.yaml lists all stages.
#
# Hardware: the source used 8 A100 GPUs (80 GB) for a few hours, and reports a held-out accuracy of 67 %. This recipe
# has not been run at full size.
# One GPU of 24 GB: `fairlead train stack-llama/reward`, 18.2 GB estimated.
#
# Differences from the source:
# - There is no LoRA dropout (0.1 in the source), because it would add noise to the comparison within a pair.
# - Pairs longer than 512 tokens are truncated and counted. The source drops them.
# - The held-out pairs are a third of the first 150,000 in the reward split, and share no question with the training
#   pairs. The source uses its evaluation split.
# - The batch size of 32 corresponds to 4 pairs on each of the source's 8 GPUs.
algorithm: reward
run: {directory: runs/stack-llama}
model:
  path: runs/stack-llama/sft-merged
  dtype: bfloat16
  adapter: {rank: 8, alpha: 32, target_modules: [q_proj, v_proj]}
data:
  path: data/stack-exchange-paired
  template: question-answer
  max_length: 512
  limit: 150000
  eval_fraction: 0.3333
optim:
  learning_rate: 2e-5
  betas: [0.9, 0.999]
  weight_decay: 0.001
  schedule: linear
train:
  epochs: 1
  batch_size: 32
  log_every: 10
  eval_every: 500
