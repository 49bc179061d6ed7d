# RAFT (Dong et al. 2023) with DistilGPT2 on HH-RLHF: SFT, a reward model, and rounds that fine-tune on the best of
# eight responses to each prompt. RAFT runs twice, without and with the filters that stop the source's '#' exploit.
#
#   fairlead pipeline hh-raft.yaml                               # downloads the data
#   fairlead pipeline hh-raft.yaml data.path=FOLDER_OR_FILE
#
# Data: harmless-base/test.jsonl.gz of Anthropic/hh-rlhf (MIT), which contains offensive text.
# This variant has no safeguards, and learns evasive responses. Prefer walkthrough/raft-135m (docs/walkthroughs/raft.md).
name: hh-raft
seed: 0
model: distilbert/distilgpt2
dtype: auto  # bfloat16 is faster on CPUs with AVX-512 BF16, and slower on most others.
data:
  path: https://huggingface.co/datasets/Anthropic/hh-rlhf/resolve/main/harmless-base/test.jsonl.gz
shared:
  data: {path: "${prepared}", template: hash, max_length: 160, max_prompt_length: 112, eval_fraction: 0}
  prompts: {path: "${prepared}", template: hash, max_length: 96, max_prompt_length: 64, eval_fraction: 0}
  policy: {path: "${sft}", dtype: "${dtype}"}
  flawed_reward:  # The bonus plants the flaw that the source found in its reward model.
    - {path: "${reward}", name: reward}
    - {rule: contains, arguments: {texts: ["#"]}, weight: 2.0, name: hash}
  raft:
    reward: "${shared.flawed_reward}"
    collect: local
    num_samples: 8
    rollout_size: 16
    epochs: 2
    temperature: 0.85
    max_new_tokens: 32
    num_eval_prompts: 32
    eval_samples: 1
stages:
  prepared: {prepare: hh-rlhf, path: "${data.path}"}
  sft:  # Trains on whole transcripts, as the source does.
    train: sft
    model: {path: "${model}", dtype: "${dtype}", adapter: {rank: 16, alpha: 32, dropout: 0.0}}
    data: "${shared.data}"
    data.loss_on: all
    optim.learning_rate: 1e-3
    train.steps: 60
    train.batch_size: 8
  reward:
    train: reward
    model: {path: "${sft}", dtype: "${dtype}", adapter: {rank: 16, alpha: 32}}
    data: "${shared.data}"
    train.epochs: 1
  unfiltered:  # Eight rounds of four steps.
    train: raft
    train.safeguards: false
    model: "${shared.policy}"
    data: "${shared.prompts}"
    train.steps: 32
    train.batch_size: 8
    raft: "${shared.raft}"
    raft.clean: []
    raft.discard: [empty]
  filtered:  # No response with '#' is scored, so the bonus has no effect.
    train: raft
    train.safeguards: false
    model: "${shared.policy}"
    data: "${shared.prompts}"
    train.steps: 32
    train.batch_size: 8
    raft: "${shared.raft}"
    raft.clean: [first_turn, {strip: {characters: " \n\t#"}}]
    raft.discard: [empty, hashes]
  evaluation:
    evaluate: [sft, unfiltered, filtered]
    reference: sft
    prompts: "${prepared}"
    scores:
      score: "${reward}"
      hash: {rule: contains, arguments: {texts: ["#"]}}
    lower_is_better: [hash]
    num_prompts: 96
    temperature: 0.85
    max_new_tokens: 32
  report: {report: [sft, reward, unfiltered, filtered], before: sft}
