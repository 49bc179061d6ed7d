# PPO of GPT-2 towards positive film reviews: the trlX write-up's task at a size that trains on a CPU. The prompts are
# the first four words of IMDB reviews, and the reward is an SST-2 classifier's probability of POSITIVE. LoRA adapts the
# attention of the last two layers.
#
#   fairlead train imdb-sentiment-gpt2                                # downloads IMDB, which is for research use only
#   fairlead train imdb-sentiment-gpt2 data.path=aclImdb_v1.tar.gz    # uses a local copy
#
# docs/walkthroughs/trlx-sentiment.md has the same task with automatic settings. The write-up's own model and settings
# are in imdb-sentiment-opt-1.3b.
algorithm: ppo
run: {name: imdb-sentiment-gpt2}
model:
  path: openai-community/gpt2
  adapter: {rank: 8, alpha: 16, target_modules: attention, last_n_layers: 2}
data:
  path: stanfordnlp/imdb
  prepare: imdb
  template: plain
  max_length: 128
optim:
  learning_rate: 2e-3
  betas: [0.9, 0.95]
  schedule: linear
  min_learning_rate_ratio: 0.25
train:
  steps: 384
  batch_size: 16
ppo:
  reward: {path: distilbert/distilbert-base-uncased-finetuned-sst-2-english, label: POSITIVE, use: probability}
  rollout_size: 64
  epochs: 2
  max_new_tokens: 40
  kl_coef: 0.018
  adaptive_kl: {target: 8.5, horizon: 640}
  value_coef: 1.0
  num_eval_prompts: 256
