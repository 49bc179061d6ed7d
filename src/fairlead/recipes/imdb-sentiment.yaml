# PPO and RAFT towards positive film reviews: trlX's sentiment example, scaled down to train from scratch on a CPU. The
# prompts are the first four words of IMDB reviews, and the reward is a classifier's probability that the text is
# positive. A second classifier, trained on different data, monitors the result.
#
#   fairlead pipeline imdb-sentiment data.path=ACLIMDB_FOLDER data.second=RT_POLARITY_FOLDER
#
# Data: aclImdb_v1.tar.gz (for research use only) and rt-polarity. The settings suit 6,100 reviews and 8,000 sentences.
# Hardware: about 75 minutes on one CPU thread.
# The recipe imdb-sentiment-gpt2 has the same task with pretrained models.
name: imdb-sentiment
seed: 0
data:
  path: null
  second: null
stages:
  reviews: {prepare: imdb, path: "${data.path}"}
  passages: {prepare: imdb, path: "${data.path}", passage_words: 40}  # As long as the sampled responses.
  sentences: {prepare: rt-polarity, path: "${data.second}"}
  pretrain:
    train: pretrain
    model: {path: null, scratch: {hidden_size: 256, num_layers: 5, num_heads: 4, vocab_size: 4096, context_length: 512}}
    data: {path: "${reviews}", max_length: 256, packing: best-fit, eval_fraction: 0.01}
    optim: {learning_rate: 2e-3, weight_decay: 0.1, warmup_ratio: 0.03, min_learning_rate_ratio: 0.05}
    train.epochs: 2
    train.batch_size: 8
    train.micro_batch_tokens: 6144
    train.eval_every: 500
    train.save_every: 2min
  classifier:
    train: reward
    model: {path: "${pretrain}", adapter: null}
    data: {path: "${passages}", template: plain, max_length: 128, eval_fraction: 0}
    optim: {learning_rate: 3e-4, weight_decay: 0.1, schedule: cosine, warmup_ratio: 0.1}
    train.epochs: 2
    train.batch_size: 16
    train.save_every: 2min
    reward: {loss: binary, head_init: random}
  second:
    train: reward
    model: {path: "${pretrain}", adapter: null}
    data: {path: "${sentences}", template: plain, max_length: 128, eval_fraction: 0}
    optim: {learning_rate: 3e-4, weight_decay: 0.1, schedule: cosine, warmup_ratio: 0.1}
    train.epochs: 2
    train.batch_size: 16
    train.save_every: 2min
    reward: {loss: binary, head_init: random}
  ppo:
    train: ppo
    train.safeguards: false
    model: {path: "${pretrain}", adapter: {rank: 16, alpha: 128, target_modules: attention, last_n_layers: 3}}
    data: {path: "${reviews}", template: plain, max_length: 128, eval_fraction: 0}
    optim: {learning_rate: 4e-4, betas: [0.9, 0.95], eps: 1e-8, weight_decay: 1e-6, schedule: linear}
    train.steps: 200
    train.batch_size: 128
    train.log_every: 4
    train.eval_every: 100
    train.save_every: 2min
    ppo:
      reward: {path: "${classifier}", use: probability}
      eval_rewards: {second: {path: "${second}", use: probability}}
      rollout_size: 256
      num_samples: 1
      generation_batch_size: 256
      epochs: 2
      max_new_tokens: 40
      kl_coef: 0.0015
      gamma: 1.0
      gae_lambda: 0.95
      reward_baseline: 0.5
      clip_range: 0.2
      value_clip_range: 0.2
      value_coef: 1.0
      value: {backbone: model, init_from: reward, warm_up_steps: 8}
      reward_clip: 10.0
      eval_prompts:
        - What made this movie so distinctly
        - This movie was terrible
        - I was surprised at how this movie
        - I didn't expect this movie was
      eval_samples: 16
      num_eval_prompts: 64
      reward_scaling: none
      reward_center: false
  raft:  # 25 rounds of 512 responses, the same total as PPO's 50 rounds of 256.
    train: raft
    train.safeguards: false
    model: {path: "${pretrain}", adapter: {rank: 16, alpha: 128, target_modules: attention, last_n_layers: 3}}
    data: {path: "${reviews}", template: plain, max_length: 128, eval_fraction: 0}
    optim: {learning_rate: 1.6e-3, schedule: constant}
    train.steps: 100
    train.batch_size: 32
    train.log_every: 4
    train.eval_every: null
    train.save_every: 2min
    raft:
      reward: {path: "${classifier}", use: probability}
      eval_rewards: {second: {path: "${second}", use: probability}}
      rollout_size: 64
      num_samples: 8
      epochs: 2
      max_new_tokens: 40
      temperature: 1.0
      early_stopping_rounds: null
      clean: [first_turn, strip]
      discard: [empty, hashes, repeats]
      num_eval_prompts: 64
      eval_samples: 1
  evaluation:
    evaluate: [pretrain, ppo, raft]
    reference: pretrain
    prompts: "${reviews}"
    scores: {positive: {path: "${classifier}", use: probability}, second: {path: "${second}", use: probability}}
    num_prompts: 128
    num_samples: 2
    max_new_tokens: 40
  report: {report: [pretrain, classifier, second, ppo, raft], before: pretrain}
