# StackLLaMA (Beeching et al. 2023) with DistilGPT2: packed SFT with LoRA on an 8-bit base model, a merge, a reward
# model that is compared with the length and TF-IDF baselines, and PPO on the 8-bit merged model.
#
#   fairlead pipeline stack-exchange-rlhf.yaml                   # downloads the data
#   fairlead pipeline stack-exchange-rlhf.yaml data.path=FOLDER_OF_DUMPS
#
# Data: the dumps of small Stack Exchange sites (CC BY-SA).
# This variant has no safeguards, and exploits its reward. Prefer walkthrough/stackllama-135m (docs/walkthroughs/stackllama.md).
name: stack-exchange-rlhf
seed: 0
model: distilbert/distilgpt2
dtype: auto  # bfloat16 is faster on CPUs with AVX-512 BF16, and slower on most others.
data:
  path:
    - https://archive.org/download/stackexchange/beer.stackexchange.com.7z
    - https://archive.org/download/stackexchange/coffee.stackexchange.com.7z
shared:
  data: {path: "${prepared}", template: question-answer, max_length: 224, max_prompt_length: 128, eval_fraction: 0}
  adapter: {rank: 16, alpha: 32, dropout: 0.0}
stages:
  prepared:
    prepare: stack-exchange
    path: "${data.path}"
    finetune: 0.15
    reward: 0.45
    rl: 0.2
    evaluation: 0.2
    max_pairs: 4
  sft:
    train: sft
    model: {path: "${model}", dtype: "${dtype}", quantize: 8bit, adapter: "${shared.adapter}"}
    data: "${shared.data}"
    data.path: "${prepared}/sft.parquet"
    data.eval_fraction: 0.15
    data.loss_on: all
    data.packing: best-fit
    train.epochs: 1
    train.log_every: 2
  merged: {merge: "${sft}", into: original}
  reward:
    train: reward
    model: {path: "${merged}", dtype: "${dtype}", adapter: {rank: 8, alpha: 32}}
    data: "${shared.data}"
    train.epochs: 1
    train.log_every: 4
  baselines: {baselines: "${reward}"}
  ppo:  # The reference is the same 8-bit model with the adapter disabled.
    train: ppo
    train.safeguards: false
    model: {path: "${merged}", dtype: "${dtype}", quantize: 8bit, adapter: "${shared.adapter}"}
    data: "${shared.data}"
    data.max_prompt_length: 96
    train.steps: 40
    train.batch_size: 16
    optim.kl_budget: 8
    ppo: {reward: "${reward}", rollout_size: 32, num_samples: 1, max_new_tokens: 24, eval_samples: 2}
  report: {report: [sft, reward, ppo]}
