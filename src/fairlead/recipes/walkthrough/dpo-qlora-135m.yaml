# DPO with QLoRA on Stack Exchange answers, with SmolLM2-135M: SFT of a LoRA adapter on a 4-bit base model, DPO of the
# same adapter, and a merge into a plain transformers model.
#
#   fairlead pipeline walkthrough/dpo-qlora-135m                 # downloads the data
#   fairlead pipeline walkthrough/dpo-qlora-135m data.path=FOLDER_OF_DUMPS
#   fairlead chat runs/dpo-qlora-135m/merged
#
# Data: the dumps of small Stack Exchange sites (CC BY-SA).
# Results: docs/walkthroughs/dpo-qlora.md. dpo-qlora-llama2 has the original settings.
#
# Differences from the source:
# - The model is SmolLM2-135M instead of Llama-2-7B, both in nf4.
# - The adapter is on all linear layers except the output layer. The source adapts the query and value projections.
# - The pairs come from small sites, with up to 20 per question and a score difference of at least 2. The source uses
#   lvwerra/stack-exchange-paired, with up to 10 per question.
# - Titles have up to 48 tokens, and answers up to 400 characters. The source does not state its lengths.
# - The reference is a second adapter on the same base model. The source loads a second copy of the model.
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
