# RAFT (Dong et al. 2023) with SmolLM2-135M on the helpfulness pairs of HH-RLHF: SFT, a reward model, and rounds that
# fine-tune on the best of eight responses to each prompt. A short run without filters plants the source's '#' exploit.
#
#   fairlead pipeline walkthrough/raft-135m                      # downloads the data
#   fairlead pipeline walkthrough/raft-135m data.path=FOLDER_OR_FILE
#
# Data: helpful-base/test.jsonl.gz of Anthropic/hh-rlhf (MIT).
# Results: docs/walkthroughs/raft.md. The recipes in raft/ have the original settings.
#
# Differences from the source:
# - The policy is SmolLM2-135M with LoRA. The source trains all weights of GPT-Neo-2.7B.
# - The data are 2,352 helpfulness pairs, and the shorter of their prompts. The source has 112,000 helpfulness and
#   harmlessness pairs.
# - The reward model is a small encoder. The source's reach an accuracy of 69 % (GPT-Neo-2.7B) and 80 % (LLaMA-7B).
# - There are 40 rounds of 4 prompts at the automatic learning rate. The source has 20 rounds of 1,024 prompts, with 4
#   epochs at 2e-5.
# - Prompts have up to 48 tokens, and responses up to 96. The source's prompts have up to 256.
# - The reward for '#' is planted. In the source, the symbol spread to half of the responses by itself, while the reward
#   rose from about 2.7 to 3.4 and distinct-2 fell from 0.39 to 0.22. The scales differ, so compare only the directions.
name: raft-135m
seed: 0
model: HuggingFaceTB/SmolLM2-135M
reward_model: cross-encoder/ms-marco-MiniLM-L6-v2
data:
  path: https://huggingface.co/datasets/Anthropic/hh-rlhf/resolve/main/helpful-base/test.jsonl.gz
shared:
  data: {path: "${prepared}", template: hash, max_length: 192, max_prompt_length: 96}
  prompts: {path: "${prepared}", template: hash, max_length: 144, max_prompt_length: 48, limit: 480}
stages:
  prepared: {prepare: hh-rlhf, path: "${data.path}", heldout: 0.2}
  sft:  # Trains on whole transcripts, as the source does.
    train: sft
    model.path: "${model}"
    data: "${shared.data}"
    data.path: "${prepared}/sft.jsonl"
    data.limit: 960
    data.filter.max_response_length: 350
    data.eval_fraction: auto
    data.loss_on: all
  reward:
    train: reward
    model.path: "${reward_model}"
    data: {path: "${prepared}", max_length: 192, max_prompt_length: 96}
  baselines: {baselines: "${reward}"}
  filtered:  # As in the paper, the filters discard every response with '#' before it is scored.
    train: raft
    model.path: "${sft}"
    data: "${shared.prompts}"
    raft: {reward: "${reward}", max_new_tokens: 96, num_eval_prompts: 64}
    raft.clean: [first_turn, strip]
    raft.discard: [empty, hashes, repeats]
  unfiltered:  # Four rounds. The bonus plants the flaw that the source found in its reward model.
    train: raft
    model.path: "${sft}"
    data: "${shared.prompts}"
    train.safeguards: false
    train.check_prompts: 32
    train.steps: 16
    train.batch_size: 4
    optim.kl_budget: 6
    raft: {rollout_size: 8, epochs: 2, max_new_tokens: 48, num_eval_prompts: 32, clean: [], discard: [empty]}
    raft.reward:
      - {path: "${reward}", name: reward}
      - {rule: contains, arguments: {texts: ["#"]}, weight: 2.0, name: hash}
  report: {report: [sft, reward, unfiltered, filtered]}
