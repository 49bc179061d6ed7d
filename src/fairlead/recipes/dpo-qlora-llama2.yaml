# DPO of Llama 2 with QLoRA, following a public write-up from November 2023: Llama-2-7B in nf4 with bfloat16 compute,
# LoRA on q_proj and v_proj, Stack Exchange pairs and beta 0.1. The policy continues training the SFT adapter, and a
# frozen copy of that adapter is the reference. Where the write-up does not state the rank, alpha, dropout, lengths,
# batch size or learning rate, the values are ours.
#
# Run SFT first, with the adapter settings below:
#
#   fairlead prepare stack-exchange-paired --out data/stack-exchange-paired
#   fairlead train sft model.path=meta-llama/Llama-2-7b-hf model.quantize=4bit data.path=data/stack-exchange-paired \
#     data.template=question-answer data.limit=500000 model.adapter.rank=8 model.adapter.alpha=16 \
#     "model.adapter.target_modules=[q_proj,v_proj]"
#   fairlead train dpo-qlora-llama2 model.path=runs/sft
#   fairlead merge runs/dpo --out merged
#
# Hardware: one GPU with 16 GB or more. This recipe has not been run at full size.
# One GPU of 24 GB: `fairlead train dpo-qlora-llama2`, 8.3 GB estimated.
algorithm: dpo
model:
  path: meta-llama/Llama-2-7b-hf
  quantize: {bits: 4, type: nf4, double_quant: true, compute_dtype: bfloat16}
  adapter: {rank: 8, alpha: 16, dropout: 0.05, target_modules: [q_proj, v_proj]}
  roles: shared
  gradient_checkpointing: true
data:
  path: lvwerra/stack-exchange-paired
  template: question-answer
  max_length: 1024
  max_prompt_length: 512
  limit: 20000  # The data set has over ten million rows, and the run uses 16,000.
  eval_fraction: 0.005
optim:
  learning_rate: 1e-4
  warmup_ratio: 0.1
train:
  steps: 1000
  batch_size: 16
  log_every: 10
  eval_every: 100
dpo:
  beta: 0.1
