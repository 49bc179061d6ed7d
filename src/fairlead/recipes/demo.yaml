# The whole RLHF pipeline, offline, on a synthetic question-and-answer site where the true quality of every answer (the
# gold score) is known.
#
#   fairlead demo
#
# generates the site and runs this pipeline, two stages at a time. Use --seeds 3 to repeat it and test the gains for
# significance. PPO and RAFT depend on the reward model, so they gain nothing with a seed that yields a weak one.
# Hardware: 3 to 4 minutes on 2 CPU cores.
name: demo
seed: 0
data:
  path: null
shared:
  max_length: 192
  micro_batch_tokens: 2560  # Small enough for the activations to stay in the CPU cache.
  gold: fairlead.demo.gold:gold
stages:
  prepared:
    prepare: stack-exchange
    path: "${data.path}"
    finetune: 0.3
    reward: 0.6
    rl: 0.05
    evaluation: 0.05
    max_pairs: 2
  pretrain:
    train: pretrain
    model:
      path: null
      scratch: {hidden_size: 128, intermediate_size: 128, num_layers: 2, num_heads: 4, vocab_size: 600, context_length: 1024}
    data: {path: "${prepared}", template: question-answer, max_length: 1024, packing: wrapped, eval_fraction: 0.02}
    optim: {name: muon, learning_rate: 5e-3, warmup_ratio: 0.05}
    train.steps: 450
    train.batch_size: 1
    train.log_every: 20
    train.eval_every: null
  sft:
    train: sft
    model: {path: "${pretrain}", adapter: null}
    data: {path: "${prepared}", template: question-answer, max_length: "${shared.max_length}", eval_fraction: 0.02}
    optim: {learning_rate: 1e-3, warmup_ratio: 0.05}
    train.steps: 30
    train.batch_size: 16
    train.micro_batch_tokens: "${shared.micro_batch_tokens}"
    train.log_every: 5
    train.eval_every: null
  reward:
    train: reward
    model: {path: "${sft}", adapter: null}
    data: {path: "${prepared}", template: auto, max_length: "${shared.max_length}", eval_fraction: 0.02}
    optim: {name: muon, learning_rate: 4e-3, warmup_ratio: 0.05}
    train.steps: 320
    train.batch_size: 16
    train.micro_batch_tokens: "${shared.micro_batch_tokens}"
    train.log_every: 20
    train.eval_every: null
    reward.head_init: random
  dpo:
    train: dpo
    train.safeguards: false
    model: {path: "${sft}", adapter: null}
    data: {path: "${prepared}", template: auto, max_length: "${shared.max_length}", eval_fraction: 0.02}
    optim: {learning_rate: 1e-4, warmup_ratio: 0.1}
    train.steps: 40
    train.batch_size: 32
    train.micro_batch_tokens: "${shared.micro_batch_tokens}"
    train.log_every: 5
    train.eval_every: null
    dpo: {beta: 0.3}
  kto:  # Uses the same pairs, split into good and bad responses.
    train: kto
    train.safeguards: false
    model: {path: "${sft}", adapter: null}
    data: {path: "${prepared}", template: auto, max_length: "${shared.max_length}", eval_fraction: 0.02}
    optim: {learning_rate: 1e-4, warmup_ratio: 0.1}
    train.steps: 40
    train.batch_size: 32
    train.micro_batch_tokens: "${shared.micro_batch_tokens}"
    train.log_every: 5
    train.eval_every: null
    kto: {beta: 0.3}
  ppo:
    train: ppo
    train.safeguards: false
    model: {path: "${sft}", adapter: null}
    data:
      path: "${prepared}"
      eval_path: "${prepared}"
      template: auto
      max_length: "${shared.max_length}"
      eval_fraction: 0
    optim: {learning_rate: 1.5e-4, schedule: constant}
    train.steps: 48
    train.batch_size: 64
    train.micro_batch_tokens: "${shared.micro_batch_tokens}"
    train.log_every: 2
    train.eval_every: 24
    ppo:
      reward: "${reward}"
      eval_rewards: {gold: "${shared.gold}"}
      rollout_size: 128
      num_samples: 1
      generation_batch_size: 128
      max_new_tokens: 96
      epochs: 2
      kl_coef: 0.3
      gae_lambda: 1.0
      value_coef: 0.5
      value_clip_range: null
      value: {detach: true}
      num_eval_prompts: 64
      eval_samples: 1
      reward_scaling: none
      reward_center: false
  raft:  # 6 rounds, each with 2 epochs on the best of 4 responses per prompt.
    train: raft
    train.safeguards: false
    model: {path: "${sft}", adapter: null}
    data:
      path: "${prepared}"
      eval_path: "${prepared}"
      template: auto
      max_length: "${shared.max_length}"
      eval_fraction: 0
    optim: {learning_rate: 6e-5, schedule: constant}
    train.steps: 24
    train.batch_size: 32
    train.micro_batch_tokens: "${shared.micro_batch_tokens}"
    train.log_every: 2
    train.eval_every: null
    raft:
      reward: "${reward}"
      rollout_size: 64
      num_samples: 4  # With 8, it mostly learns that votes favour long answers.
      generation_batch_size: 256
      max_new_tokens: 96
      temperature: 1.0
      epochs: 2
      early_stopping_rounds: null
      clean: [first_turn, strip]
      discard: [empty, hashes, repeats]
      num_eval_prompts: 64
      eval_samples: 1
  ppo_no_kl:  # Demonstrates reward hacking: the reward rises, but the gold score does not.
    train: ppo
    train.safeguards: false
    model: {path: "${sft}", adapter: null}
    data:
      path: "${prepared}"
      eval_path: "${prepared}"
      template: auto
      max_length: "${shared.max_length}"
      eval_fraction: 0
    optim: {learning_rate: 6e-4, schedule: constant}
    train.steps: 20
    train.batch_size: 64
    train.micro_batch_tokens: "${shared.micro_batch_tokens}"
    train.log_every: 2
    train.eval_every: 12
    ppo:
      reward: "${reward}"
      eval_rewards: {gold: "${shared.gold}"}
      rollout_size: 128
      num_samples: 1
      generation_batch_size: 128
      max_new_tokens: 96
      epochs: 2
      kl_coef: 0.0
      gae_lambda: 1.0
      value_coef: 0.5
      value_clip_range: null
      value: {detach: true}
      num_eval_prompts: 64
      eval_samples: 1
      reward_scaling: none
      reward_center: false
  evaluation:
    evaluate: [sft, ppo, dpo, kto, raft, ppo_no_kl, reward]
    reference: sft
    prompts: "${prepared}"
    pairs: "${prepared}"
    scores: {gold: "${shared.gold}", score: "${reward}"}
    win_score: gold
    best_of: 4
    best_by: score
    num_prompts: 256
    num_samples: 1
    generation_batch_size: 256
    max_new_tokens: 96
  report: {report: [pretrain, sft, reward, dpo, kto, ppo, raft, ppo_no_kl], before: sft}
