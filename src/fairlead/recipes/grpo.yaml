# Group relative policy optimisation (GRPO). It samples eight responses per prompt and needs no value model. It needs a
# reference model only if kl_coef is above 0. A model of up to about 0.7B parameters is trained in full, and a larger
# one with LoRA, unless you set model.adapter.
#
#   fairlead train grpo model.path=runs/sft data.path=prompts.jsonl grpo.reward=runs/reward
#
# The default reward is 1 if a response has the number in the column `answer`, and 0 otherwise. To train on GSM8K:
#
#   fairlead prepare gsm8k --out data/gsm8k
#   fairlead train grpo model.path=Qwen/Qwen2.5-0.5B-Instruct data.path=data/gsm8k
algorithm: grpo
data:
  max_length: 768
  eval_fraction: auto
  train_on_empty_reasoning: false
optim:
  learning_rate: auto
  timing: exclusive
  kl_budget: auto
  schedule: constant
train:
  steps: auto
  batch_size: auto
  log_every: 1
  eval_every: 20
  safeguards: auto
  select_model: auto
grpo:
  reward: rule:numeric_answer
  num_samples: 8
  rollout_size: auto
  pace: auto
  generation_batch_size: auto
  max_new_tokens: 512
  stop_when_overoptimised: auto
  num_eval_prompts: 128
  eval_samples: auto
