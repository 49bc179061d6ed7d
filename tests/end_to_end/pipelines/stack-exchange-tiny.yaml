# The whole RLHF pipeline on published Stack Exchange dumps, formatted as `Question: ... Answer: ...`, with a
# 5M-parameter model trained from scratch.
#
#   fairlead pipeline stack-exchange-tiny.yaml data.path=FOLDER_OF_DUMPS data.text=FOLDER_OF_PLAIN_TEXT
#
# Data: https://archive.org/details/stackexchange (CC BY-SA), and any folder of .txt files for pretraining.
# On a few small sites, a reward model of this size is less accurate than a length-only baseline. The `folds` stage
# shows this comparison for your data.
# Hardware: an hour or more on 2 CPU cores for four small sites.
name: stack-exchange-tiny
seed: 0
data:
  path: null
  text: null
model:
  adapter: null
  quantize: null
  roles: auto
shared:
  template: question-answer
  max_length: 448
  max_prompt_length: 288
stages:
  prepared: {prepare: stack-exchange, path: "${data.path}", text: "${data.text}"}
  pretrain:
    train: pretrain
    model: {path: null, scratch: {hidden_size: 256, num_layers: 4, num_heads: 4, vocab_size: 6144, context_length: 512}}
    data: {path: "${prepared}", max_length: 256, packing: wrapped, eval_fraction: 0.01}
    optim: {learning_rate: 2e-3, weight_decay: 0.1, warmup_ratio: 0.03, min_learning_rate_ratio: 0.05}
    train.epochs: 1
    train.batch_size: 8
    train.micro_batch_tokens: 6144
    train.eval_every: 200
    train.save_every: 2min
  sft:
    train: sft
    model: {path: "${pretrain}", adapter: "${model.adapter}", quantize: "${model.quantize}", roles: "${model.roles}"}
    data: {path: "${prepared}", template: "${shared.template}", max_length: "${shared.max_length}", max_prompt_length: "${shared.max_prompt_length}", eval_fraction: 0}
    optim: {learning_rate: 5e-4, warmup_ratio: 0.05}
    train.epochs: 2
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    train.eval_every: 40
  reward:
    train: reward
    model: {path: "${sft}", adapter: "${model.adapter}", quantize: "${model.quantize}", roles: "${model.roles}"}
    data: {path: "${prepared}", template: "${shared.template}", max_length: "${shared.max_length}", max_prompt_length: "${shared.max_prompt_length}", eval_fraction: 0}
    optim: {learning_rate: 1e-4, weight_decay: 0.1, schedule: cosine, warmup_ratio: 0.05}
    train.epochs: 1
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    train.eval_every: 10
    reward.head_init: random
  folds:  # Starts from the pretrained model, because the SFT model has seen questions of the held-out fold.
    cross_validate: reward
    folds: 5
    learning_curve: [0.25, 0.5]
    model: {path: "${pretrain}", adapter: "${model.adapter}", quantize: "${model.quantize}", roles: "${model.roles}"}
    data:
      path: ["${prepared}/preference.parquet", "${prepared}/heldout_preference.parquet"]
      template: "${shared.template}"
      max_length: "${shared.max_length}"
      max_prompt_length: "${shared.max_prompt_length}"
      eval_fraction: 0
    optim: {learning_rate: 1e-4, weight_decay: 0.1, schedule: cosine, warmup_ratio: 0.05}
    train.epochs: 1
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    reward.head_init: random
  dpo:
    train: dpo
    train.safeguards: false
    model: {path: "${sft}", adapter: "${model.adapter}", quantize: "${model.quantize}", roles: "${model.roles}"}
    data: {path: "${prepared}", template: "${shared.template}", max_length: "${shared.max_length}", max_prompt_length: "${shared.max_prompt_length}", eval_fraction: 0}
    optim: {learning_rate: 5e-5, warmup_ratio: 0.1}
    train.epochs: 1
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    train.eval_every: 20
    dpo: {beta: 0.1}
  ppo:
    train: ppo
    train.safeguards: false
    model: {path: "${sft}", adapter: "${model.adapter}", quantize: "${model.quantize}", roles: "${model.roles}"}
    data: {path: "${prepared}", template: "${shared.template}", max_length: "${shared.max_length}", max_prompt_length: "${shared.max_prompt_length}", eval_fraction: 0}
    optim: {learning_rate: 1e-4, schedule: constant}
    train.steps: 48
    train.batch_size: 64
    train.micro_batch_tokens: 6144
    train.eval_every: 12
    train.log_every: 2
    train.save_every: 2min
    ppo:
      reward: "${reward}"
      rollout_size: 128
      num_samples: 1
      max_new_tokens: 64
      epochs: 2
      kl_coef: 0.05
      gae_lambda: 1.0
      value_coef: 0.5
      value_clip_range: null
      value: {detach: true}
      num_eval_prompts: 64
      eval_samples: 1
      reward_scaling: none
      reward_center: false
  evaluation:
    evaluate: [sft, dpo, ppo, reward]
    reference: sft
    prompts: "${prepared}"
    pairs: "${prepared}"
    demonstrations: "${prepared}"
    scores: {score: "${reward}"}
    num_prompts: 128
    num_samples: 2
    max_new_tokens: 64
  report: {report: [pretrain, sft, reward, dpo, ppo], before: sft}
