# DPO with QLoRA on Stack Exchange answers, with DistilGPT2: SFT of a LoRA adapter on a 4-bit base model, DPO of the
# same adapter, and a merge into a plain transformers model.
#
#   fairlead pipeline walkthrough/dpo-qlora                 # downloads the data
#   fairlead pipeline walkthrough/dpo-qlora data.path=FOLDER_OF_DUMPS
#   fairlead chat runs/walkthrough-dpo-qlora/merged
#
# Data: the dumps of small Stack Exchange sites (CC BY-SA).
# DistilGPT2 loops too often to improve much. The walk-through uses walkthrough/dpo-qlora-135m.
name: walkthrough-dpo-qlora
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
  adapter: {rank: 8, alpha: 16}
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
    model: {path: "${model}", quantize: 4bit, adapter: "${shared.adapter}"}
    data: "${shared.data}"
    data.path: "${prepared}/sft.parquet"
    data.loss_on: all
  dpo:  # Continues training the SFT adapter. The reference is a frozen copy of it on the same 4-bit base.
    train: dpo
    model: {path: "${sft}", quantize: 4bit, adapter: "${shared.adapter}"}
    data: "${shared.data}"
    data.path: "${prepared}/preference.parquet"
  merged: {merge: "${dpo}"}
