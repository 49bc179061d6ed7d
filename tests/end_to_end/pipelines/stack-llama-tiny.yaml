# The StackLLaMA pipeline, scaled down to train from scratch on a CPU, on published Stack Exchange dumps. It runs SFT
# with LoRA on an int8 base model and merges the adapter. On the merged model it then trains a LoRA reward model, PPO in
# int8 with the reference and reward models sharing the policy's base, and DPO in nf4. The recipes in stack-llama/ have
# the original settings.
#
#   fairlead pipeline stack-llama-tiny.yaml data.path=FOLDER_OF_DUMPS data.text=FOLDER_OF_PLAIN_TEXT
#
# Data: https://archive.org/details/stackexchange (CC BY-SA), and any folder of .txt files for pretraining.
# On a few small sites the reward model is at chance level, so a higher score does not mean that people would prefer the
# responses.
# Hardware: about an hour on one CPU thread for four small sites.
#
# Differences from the source:
# - A 2.6M-parameter model, pretrained by this pipeline, replaces LLaMA, and the learning rates are chosen for it.
# - The base of the reward model is in float32, because bfloat16 is slow on most CPUs.
# - Responses are limited to between 16 and 48 tokens.
name: stack-llama-tiny
seed: 0
data:
  path: null
  text: null
shared:
  template: question-answer
  data: {path: "${prepared}", template: "${shared.template}", max_length: 320, max_prompt_length: 224, eval_fraction: 0}
stages:
  prepared: {prepare: stack-exchange, path: "${data.path}", text: "${data.text}"}
  llama:
    train: pretrain
    model: {path: null, scratch: {hidden_size: 192, num_layers: 4, num_heads: 4, vocab_size: 4096, context_length: 512}}
    data: {path: "${prepared}", max_length: 256, packing: wrapped, eval_fraction: 0.01}
    optim: {learning_rate: 2e-3, weight_decay: 0.1, warmup_ratio: 0.03, min_learning_rate_ratio: 0.05}
    train.steps: 500
    train.batch_size: 8
    train.eval_every: 250
  sft:
    train: sft
    model: {path: "${llama}", quantize: 8bit, adapter: {rank: 16, alpha: 32, dropout: 0.05, target_modules: [q_proj, v_proj]}}
    data: {path: "${prepared}", template: "${shared.template}", loss_on: all, max_length: 512, eval_fraction: 0}
    optim: {learning_rate: 2e-3, betas: [0.9, 0.999], weight_decay: 0.05, schedule: cosine, warmup_steps: 5}
    train.steps: 40
    train.batch_size: 32
    train.eval_every: 20
  merged: {merge: "${sft}", into: original}
  reward:
    train: reward
    model: {path: "${merged}", adapter: {rank: 8, alpha: 32, target_modules: [q_proj, v_proj]}}
    data: "${shared.data}"
    optim: {learning_rate: 2e-3, betas: [0.9, 0.999], weight_decay: 0.001, schedule: linear}
    train.epochs: 1
    train.batch_size: 32
    train.eval_every: 20
    reward.head_init: random
  ppo:
    train: ppo
    train.safeguards: false
    model: {path: "${merged}", quantize: 8bit, adapter: {rank: 16, alpha: 32, target_modules: [q_proj, v_proj]}}
    data: "${shared.data}"
    optim: {name: adam, learning_rate: 1e-3, betas: [0.9, 0.999], schedule: constant}
    train.steps: 80  # 20 rounds of 64 questions, with 4 epochs per round.
    train.batch_size: 64
    train.log_every: 4
    train.eval_every: 20
    ppo:
      reward: "${reward}"
      reward_baseline: 0.0
      rollout_size: 64
      num_samples: 1
      epochs: 4
      min_response_limit: 16
      max_new_tokens: 48
      kl_coef: 0.2
      adaptive_kl: {target: 6, horizon: 10000}
      gamma: 1.0
      gae_lambda: 0.95
      clip_range: 0.2
      value_clip_range: 0.2
      value_coef: 0.1
      target_kl: 0.15
      ratio_threshold: 10.0
      num_eval_prompts: 64
      eval_samples: 1
      reward_scaling: none
      reward_center: false
  dpo:
    train: dpo
    train.safeguards: false
    model: {path: "${merged}", quantize: {bits: 4, type: nf4, double_quant: true}, adapter: {rank: 8, alpha: 16, target_modules: [q_proj, k_proj, v_proj]}}
    data: "${shared.data}"
    optim: {learning_rate: 2e-3, betas: [0.9, 0.999], weight_decay: 0.05, schedule: cosine, warmup_steps: 2}
    train.epochs: 1
    train.batch_size: 32
    train.eval_every: 20
    dpo: {beta: 0.1}
  evaluation:
    evaluate: [sft, ppo, dpo, reward]
    reference: sft
    prompts: "${prepared}"
    pairs: "${prepared}"
    scores: {score: "${reward}"}
    num_prompts: 128
    num_samples: 2
    max_new_tokens: 48
  report: {report: [llama, sft, reward, ppo, dpo], before: sft}
