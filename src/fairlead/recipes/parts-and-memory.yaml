# The parts of RLHF and the memory that they need. The first three stages take two PPO steps with models of three sizes,
# to compare planned and measured memory. The others train DistilGPT2 towards positive film reviews with A2C, PPO and
# PPO-ptx. The reward model is a DistilBERT classifier, which has a different architecture and tokenizer.
#
#   fairlead pipeline parts-and-memory                      # downloads the data
#   fairlead pipeline parts-and-memory data.path=aclImdb_v1.tar.gz
#
# Data: IMDB reviews (Maas et al. 2011), published for research.
# Results: docs/walkthroughs/parts-and-memory.md.
#
# Differences from the source:
# - The policy and the reward model have 82 and 67 million parameters. The notes' example has 175 and 6 billion.
# - The reward is a published sentiment classifier. The notes describe one that is learned from about 50,000 rankings.
# - Only a LoRA adapter and a value head are trained, instead of all weights or some layers.
name: parts-and-memory
seed: 0
model: distilbert/distilgpt2
dtype: auto  # bfloat16 is faster on CPUs with AVX-512 BF16, and slower on most others.
sizes:
  small: HuggingFaceTB/SmolLM2-135M-Instruct
  medium: HuggingFaceTB/SmolLM2-360M-Instruct
  large: HuggingFaceTB/SmolLM2-1.7B-Instruct
reward: {path: distilbert/distilbert-base-uncased-finetuned-sst-2-english, label: POSITIVE, use: probability}
data:
  path: https://ai.stanford.edu/~amaas/data/sentiment/aclImdb_v1.tar.gz
shared:
  data: {path: "${prepared}", template: plain, max_length: 32, eval_fraction: 0}
  policy: {path: "${model}", dtype: "${dtype}"}
  ppo: {reward: "${reward}", max_new_tokens: 12, rollout_size: 8}
  memory:
    algorithm: ppo
    model: {dtype: "${dtype}", adapter: {rank: 8, alpha: 16}}
    data: {path: "${prepared}/prompts.jsonl", template: plain, max_length: 32, limit: 64}
    train: {steps: 2, batch_size: 4, num_samples: 0}
    ppo: {reward: "${reward}", rollout_size: 4, epochs: 2, max_new_tokens: 12}
stages:
  prepared: {prepare: imdb, path: "${data.path}"}
  # The peak memory of a process never falls, so these stages come first and in order of size.
  small: {train: "${shared.memory}", model.path: "${sizes.small}"}
  medium: {train: "${shared.memory}", model.path: "${sizes.medium}"}
  large: {train: "${shared.memory}", model.path: "${sizes.large}"}
  a2c:  # One step per round, without clipping.
    train: ppo
    model: "${shared.policy}"
    data: "${shared.data}"
    train.steps: 48
    train.batch_size: 4
    ppo: "${shared.ppo}"
    ppo.rollout_size: 4
    ppo.clip_range: null
    ppo.value_clip_range: null
  ppo:
    train: ppo
    model: "${shared.policy}"
    data: "${shared.data}"
    train.steps: 48
    train.batch_size: 4
    ppo: "${shared.ppo}"
  ptx:  # Adds the language-modelling loss on reviews to every step.
    train: ppo
    model: "${shared.policy}"
    data: "${shared.data}"
    train.steps: 48
    train.batch_size: 4
    ppo: "${shared.ppo}"
    ppo.ptx: {path: "${prepared}/pretrain.jsonl", coef: 0.5, batch_size: 4, limit: 256}
  evaluation:
    evaluate: [a2c, ppo, ptx]
    reference: beginning
    prompts: "${prepared}"
    scores: {positive: "${reward}"}
    num_prompts: 64
    max_new_tokens: 12
  report: {report: [a2c, ppo, ptx]}
