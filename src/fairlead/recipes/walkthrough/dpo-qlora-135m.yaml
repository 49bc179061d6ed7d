# DPO with QLoRA on Stack Exchange answers, with SmolLM2-135M: SFT of a LoRA adapter on a 4-bit base model, DPO of the
# same adapter, and a merge into a plain transformers model.
#
#   fairlead pipeline walkthrough/dpo-qlora-135m                 # downloads the data
#   fairlead pipeline walkthrough/dpo-qlora-135m data.path=FOLDER_OF_DUMPS
#   fairlead chat runs/dpo-qlora-135m/merged
#
# Data: the dumps of small Stack Exchange sites (CC BY-SA).
# Results and differences from the source: docs/walkthroughs/dpo-qlora.md. dpo-qlora-llama2 has the original settings.
name: dpo-qlora-135m
seed: 0
model: HuggingFaceTB/SmolLM2-135M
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
    data.filter.min_margin: 2
  merged: {merge: "${dpo}"}
