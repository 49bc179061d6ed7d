# StackLLaMA (Beeching et al. 2023) with SmolLM2-135M: packed SFT with LoRA on an 8-bit base model, a merge, a reward
# model from the votes, and PPO on the 8-bit merged model. A second reward model, which learns from other questions,
# judges the responses. Three PPO stages compare objectives, and `ppo` is the main one.
#
#   fairlead pipeline walkthrough/stackllama-135m                # downloads the data
#   fairlead pipeline walkthrough/stackllama-135m data.path=FOLDER_OF_DUMPS
#
# Data: the dumps of small Stack Exchange sites (CC BY-SA).
# Results: docs/walkthroughs/stackllama.md. The recipes in stack-llama/ have the original settings.
#
# Differences from the source:
# - The model is SmolLM2-135M instead of LLaMA-7B.
# - SFT trains for one epoch on whole answers, in rows of 176 tokens. The source takes a few thousand steps on
#   concatenated text, split every 1,024 tokens.
# - The reward model is a small encoder with far fewer pairs than the source's 100,000.
# - PPO takes 40 steps. The source's reward levels off after about 1,000, in 20 hours on 24 A100 GPUs.
# - Responses have up to 128 tokens. The source samples each limit between 32 and 128.
# - Only the stage `published` has the source's adaptive KL penalty with a target of 6 nats. The others have a fixed
#   penalty, and a learning rate that is steered to a KL budget.
name: stackllama-135m
seed: 0
model: HuggingFaceTB/SmolLM2-135M
reward_model: cross-encoder/ms-marco-MiniLM-L6-v2
judge_model: sentence-transformers/all-MiniLM-L6-v2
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
  pairs: {max_length: 192, filter: {min_margin: 2}}
  scores: {reward: "${reward}", judge: "${judge}"}
  policy: {path: "${merged}", quantize: 8bit}  # The reference is the same model with the adapter disabled.
stages:
  prepared:
    prepare: stack-exchange
    path: "${data.path}"
    prompt: title
    finetune: 0.3
    reward: 0.45
    rl: 0.15
    evaluation: 0.1
  other_questions:  # The shares are assigned in order, so these pairs belong to the questions of the SFT stage.
    prepare: stack-exchange
    path: "${data.path}"
    prompt: title
    finetune: 0
    reward: 0.3
    rl: 0.6
    evaluation: 0.1
  sft:
    train: sft
    model: {path: "${model}", quantize: 8bit, adapter: {rank: 16, alpha: 32, dropout: 0.05}}  # As in the source.
    data: "${shared.data}"
    data.path: "${prepared}/sft.parquet"
    data.loss_on: all
    data.packing: best-fit
  merged: {merge: "${sft}", into: original}
  reward:
    train: reward
    model.path: "${reward_model}"
    data: "${shared.pairs}"
    data.path: "${prepared}/preference.parquet"
  baselines: {baselines: "${reward}"}
  judge:
    train: reward
    model.path: "${judge_model}"
    data: "${shared.pairs}"
    data.path: "${other_questions}/preference.parquet"
  best_of_8:  # If the judge does not prefer what the reward model picks, PPO has nothing to gain.
    evaluate: [sft]
    reference: sft
    prompts: "${prepared}/prompts.parquet"
    scores: "${shared.scores}"
    best_of: 8
    max_new_tokens: 128
  ppo:
    train: ppo
    model: "${shared.policy}"
    data: "${shared.data}"
    data.path: "${prepared}/prompts.parquet"
    ppo: {reward: "${reward}", eval_rewards: {judge: "${judge}"}}
  shortcuts:  # Both reward models like long answers and links. This stage lacks the two defaults that correct that.
    train: ppo
    model: "${shared.policy}"
    data: "${shared.data}"
    data.path: "${prepared}/prompts.parquet"
    train.interventions: [-unfinished_penalty, -formatting_penalty]
    ppo: {reward: "${reward}", eval_rewards: {judge: "${judge}"}}
  published:  # The original's objective: the raw score, and a KL penalty that aims at 6 nats.
    train: ppo
    model: "${shared.policy}"
    data: "${shared.data}"
    data.path: "${prepared}/prompts.parquet"
    train.interventions: []
    ppo:
      reward: "${reward}"
      eval_rewards: {judge: "${judge}"}
      reward_scaling: none
      kl_coef: 0.2
      adaptive_kl: {target: 6, horizon: 240}  # As in the original, the horizon is a sixth of the run's responses.
  report: {report: [sft, reward, ppo, shortcuts, published]}
