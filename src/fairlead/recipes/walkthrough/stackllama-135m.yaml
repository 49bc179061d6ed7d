# StackLLaMA (Beeching et al. 2023) with SmolLM2-135M: packed SFT with LoRA on an 8-bit base model, a merge, a reward
# model that is compared with the length and TF-IDF baselines, and PPO on the 8-bit merged model.
#
#   fairlead pipeline walkthrough/stackllama-135m                # downloads the data
#   fairlead pipeline walkthrough/stackllama-135m data.path=FOLDER_OF_DUMPS
#
# Data: the dumps of small Stack Exchange sites (CC BY-SA).
# Results and differences from the source: docs/walkthroughs/stackllama.md. The recipes in stack-llama/ have the
# original settings.
name: stackllama-135m
seed: 0
model: HuggingFaceTB/SmolLM2-135M
reward_model: cross-encoder/ms-marco-MiniLM-L6-v2
data:
  path:
    - https://archive.org/download/stackexchange/beer.stackexchange.com.7z
    - https://archive.org/download/stackexchange/cardano.stackexchange.com.7z
    - https://archive.org/download/stackexchange/coffee.stackexchange.com.7z
    - https://archive.org/download/stackexchange/genai.stackexchange.com.7z
    - https://archive.org/download/stackexchange/matheducators.stackexchange.com.7z
shared:
  data:  # Short answers fit without truncation, so the model learns to end its own.
    template: question-answer
    max_length: 176
    max_prompt_length: 48
    filter: {max_response_length: 400}
stages:
  prepared:
    prepare: stack-exchange
    path: "${data.path}"
    prompt: title
    max_pairs: 20
    finetune: 0.12
    reward: 0.77
    rl: 0.06
    evaluation: 0.05
  sft:
    train: sft
    model: {path: "${model}", quantize: 8bit}
    data: "${shared.data}"
    data.path: "${prepared}/sft.parquet"
    data.loss_on: all
    data.packing: best-fit
  merged: {merge: "${sft}", into: original}
  reward:  # A small encoder can afford longer answers, and therefore more pairs.
    train: reward
    model.path: "${reward_model}"
    data:
      path: "${prepared}/preference.parquet"
      max_length: 240
      filter: {max_response_length: 700, min_margin: 2}
  baselines: {baselines: "${reward}"}
  ppo:  # The reference is the same 8-bit model with the adapter disabled.
    train: ppo
    model: {path: "${merged}", quantize: 8bit}
    data: "${shared.data}"
    data.path: "${prepared}/prompts.parquet"
    ppo.reward: "${reward}"
  report: {report: [sft, reward, ppo]}
