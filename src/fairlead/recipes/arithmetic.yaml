# Reinforcement learning with a verifiable reward, starting from random weights. The task is to add six numbers and end
# the response in GSM8K's format, such as `#### 7`. The model has 363,168 parameters. 40 % of the demonstrations show
# their steps. The others give only the result, which the model usually gets wrong, so GRPO learns to write out the
# steps.
#
#   fairlead pipeline arithmetic
#
# The problems are generated from the seed, so no data is needed. To use your own problems, provide prompts with an
# `answer` column.
# Hardware: about 7 minutes on one CPU thread.
name: arithmetic
seed: 0
rule: rule:numeric_answer  # Compares the number after the last #### with the prompt's `answer` column.
stages:
  prepared: {prepare: arithmetic}
  sft:
    train: sft
    model: {path: null, adapter: null, scratch: {hidden_size: 96, num_layers: 3, num_heads: 4, vocab_size: 260, context_length: 128}}
    data: {path: "${prepared}", template: plain, max_length: 128, eval_fraction: 0.02}
    optim: {learning_rate: 3e-3, weight_decay: 0.1, warmup_ratio: 0.05}
    train.steps: 800
    train.batch_size: 48
    train.log_every: 20
    train.eval_every: 200
  grpo:
    train: grpo
    model: {path: "${sft}", adapter: null}
    data: {path: "${prepared}", template: plain, max_length: 128}
    optim: {learning_rate: 1e-4, schedule: linear, warmup_steps: 5}
    train.steps: 80
    train.batch_size: 32
    train.log_every: 4
    train.eval_every: 20
    grpo:
      reward: "${rule}"
      rollout_size: 64
      generation_batch_size: 256
      num_samples: 8
      max_new_tokens: 72
      loss_agg_mode: token-mean  # Tokens have equal weight in long and short responses.
      num_eval_prompts: 200
      eval_samples: 1
  evaluation:
    evaluate: [sft, grpo]
    reference: sft
    prompts: "${prepared}"
    scores: {exact: "${rule}"}
    num_prompts: 500
    max_new_tokens: 72
  report: {report: [sft, grpo], before: sft}
