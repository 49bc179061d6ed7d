# StackLLaMA (Beeching et al. 2023) with DistilGPT2: packed SFT with LoRA on an 8-bit base model, a merge, a reward
# model that is compared with the length and TF-IDF baselines, and PPO on the 8-bit merged model.
#
#   fairlead pipeline walkthrough/stackllama                # downloads the data
#   fairlead pipeline walkthrough/stackllama data.path=FOLDER_OF_DUMPS
#
# Data: the dumps of small Stack Exchange sites (CC BY-SA).
# DistilGPT2 loops too often to improve much. The walk-through uses walkthrough/stackllama-135m.
name: walkthrough-stackllama
seed: 0
model: distilbert/distilgpt2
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
    max_length: 240
    max_prompt_length: 48
    filter: {max_response_length: 700}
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
  reward:
    train: reward
    model.path: "${merged}"
    data: "${shared.data}"
    data.path: "${prepared}/preference.parquet"
  baselines: {baselines: "${reward}"}
  ppo:  # The reference is the same 8-bit model with the adapter disabled.
    train: ppo
    model: {path: "${merged}", quantize: 8bit}
    data: "${shared.data}"
    data.path: "${prepared}/prompts.parquet"
    ppo.reward: "${reward}"
  report: {report: [sft, reward, ppo]}
