# DPO with QLoRA on Stack Exchange answers, with DistilGPT2: SFT of a LoRA adapter on a 4-bit base model, DPO of the
# same adapter, and a merge into a plain transformers model.
#
#   fairlead pipeline dpo-qlora                             # downloads the data
#   fairlead pipeline dpo-qlora data.path=FOLDER_OF_DUMPS
#   fairlead chat runs/dpo-qlora/merged
#
# Data: the dumps of small Stack Exchange sites (CC BY-SA).
# This variant has no safeguards, and uses few pairs. Prefer walkthrough/dpo-qlora-135m (docs/walkthroughs/dpo-qlora.md).
name: dpo-qlora
seed: 0
model: distilbert/distilgpt2
dtype: auto  # bfloat16 is faster on CPUs with AVX-512 BF16, and slower on most others.
data:
  path:
    - https://archive.org/download/stackexchange/beer.stackexchange.com.7z
    - https://archive.org/download/stackexchange/coffee.stackexchange.com.7z
shared:
  data: {path: "${prepared}", template: question-answer, max_length: 160, max_prompt_length: 96, eval_fraction: 0}
  adapter: {rank: 8, alpha: 16, dropout: 0.0}
  quantize: {bits: 4, type: nf4, double_quant: true, compute_dtype: "${dtype}"}
stages:
  prepared: {prepare: stack-exchange, path: "${data.path}", finetune: 0.2, reward: 0.55, rl: 0, evaluation: 0.25, max_pairs: 2}
  sft:
    train: sft
    model: {path: "${model}", dtype: "${dtype}", quantize: "${shared.quantize}", adapter: "${shared.adapter}"}
    data: "${shared.data}"
    data.path: "${prepared}/sft.parquet"
    data.eval_fraction: 0.15
    data.loss_on: all
    train.epochs: 1
    train.log_every: 2
  dpo:  # Continues training the SFT adapter. The reference is a frozen copy of it on the same 4-bit base.
    train: dpo
    train.safeguards: false
    model: {path: "${sft}", dtype: "${dtype}", quantize: "${shared.quantize}", adapter: "${shared.adapter}"}
    data: "${shared.data}"
    optim.learning_rate: 5e-4
    train.epochs: 2
    train.batch_size: 8
    train.log_every: 4
    dpo.beta: 0.1
  merged: {merge: "${dpo}"}
