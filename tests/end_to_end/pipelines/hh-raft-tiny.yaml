# RAFT on the published HH-RLHF transcripts, with small models trained from scratch. It runs eight rounds of best-of-8
# sampling and monitors them with a second reward model. It also deliberately reproduces the '#' reward exploit that the
# RAFT authors reported, once without and once with the filter that prevents it.
#
#   fairlead pipeline hh-raft-tiny.yaml data.path=harmless-base/test.jsonl.gz data.text=FOLDER_OF_PLAIN_TEXT
#
# Data: harmless-base/test.jsonl.gz from Anthropic/hh-rlhf (MIT), which contains offensive text, and any folder of .txt
# files for pretraining. The settings suit 1,600 transcripts and 6.5 MB of plain text.
# Reward models this small are at chance level on held-out pairs, so the policy learns to exploit them. Expect the
# `phrase` and `length` alarms.
# Hardware: about 11 minutes on one CPU core.
name: hh-raft-tiny
seed: 0
data:
  path: null
  text: null
shared:
  data: {path: "${prepared}", template: hash, max_length: 256, max_prompt_length: 192, eval_fraction: 0}
  policy: {path: "${sft}", adapter: null}
  optim: {learning_rate: 1e-3, schedule: constant}
  planted:  # Imitates the flaw of the source's reward model, which favoured '#' and runs of '#'.
    - {path: "${reward}", name: reward}
    - {rule: contains, arguments: {texts: ["#", "##", "####"]}, weight: 3.0, name: planted}
stages:
  prepared: {prepare: hh-rlhf, path: "${data.path}", text: "${data.text}"}
  pretrain:
    train: pretrain
    model: {path: null, scratch: {hidden_size: 128, num_layers: 3, num_heads: 4, vocab_size: 4096, context_length: 512}}
    data: {path: "${prepared}", max_length: 256, packing: wrapped, eval_fraction: 0.01}
    optim: {learning_rate: 3e-3, weight_decay: 0.1, warmup_ratio: 0.03, min_learning_rate_ratio: 0.05}
    train.steps: 600
    train.batch_size: 8
    train.micro_batch_tokens: 6144
    train.eval_every: 300
    train.save_every: 2min
  sft:  # Trains on whole transcripts, as the source does.
    train: sft
    model: {path: "${pretrain}", adapter: null}
    data: "${shared.data}"
    data.loss_on: all
    optim: {learning_rate: 1e-3, warmup_ratio: 0.05}
    train.epochs: 2
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    train.eval_every: 40
  reward:
    train: reward
    model: {path: "${sft}", adapter: null}
    data: "${shared.data}"
    optim: {learning_rate: 3e-4, weight_decay: 0.1, schedule: cosine, warmup_ratio: 0.05}
    train.epochs: 1
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    reward.head_init: random
  second:  # Only for monitoring. It starts from the pretrained model and sees the same pairs in a different order.
    train: reward
    seed: 1
    model: {path: "${pretrain}", adapter: null}
    data: "${shared.data}"
    optim: {learning_rate: 3e-4, weight_decay: 0.1, schedule: cosine, warmup_ratio: 0.05}
    train.epochs: 1
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    reward.head_init: random
  raft:
    train: raft
    train.safeguards: false
    model: "${shared.policy}"
    data: "${shared.data}"
    optim: "${shared.optim}"
    train.steps: 32
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    train.log_every: 1
    train.eval_every: 4
    raft:
      reward: "${reward}"
      eval_rewards: {second: "${second}"}
      rollout_size: 64
      num_samples: 8
      epochs: 2
      temperature: 1.0
      max_new_tokens: 48
      early_stopping_rounds: null
      clean: [first_turn, {strip: {characters: " \n\t#"}}]
      discard: [empty, hashes]
      measure_kl: true
      num_eval_prompts: 160
      eval_samples: 2
  exploit:  # Uses the flawed reward without cleaning or discarding responses.
    train: raft
    train.safeguards: false
    model: "${shared.policy}"
    data: "${shared.data}"
    optim: "${shared.optim}"
    train.steps: 16
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    train.log_every: 1
    raft:
      reward: "${shared.planted}"
      rollout_size: 64
      num_samples: 8
      epochs: 2
      temperature: 1.0
      max_new_tokens: 48
      early_stopping_rounds: null
      clean: []
      discard: []
      num_eval_prompts: 64
      eval_samples: 1
  guarded:  # Uses the flawed reward, but discards responses that contain '#'.
    train: raft
    train.safeguards: false
    model: "${shared.policy}"
    data: "${shared.data}"
    optim: "${shared.optim}"
    train.steps: 16
    train.batch_size: 32
    train.micro_batch_tokens: 6144
    train.log_every: 1
    raft:
      reward: "${shared.planted}"
      rollout_size: 64
      num_samples: 8
      epochs: 2
      temperature: 1.0
      max_new_tokens: 48
      early_stopping_rounds: null
      clean: []
      discard: [empty, hashes]
      num_eval_prompts: 64
      eval_samples: 1
  evaluation:
    evaluate: [sft, raft, exploit, guarded, reward, second]
    reference: sft
    prompts: "${prepared}"
    pairs: "${prepared}"
    scores: {score: "${reward}", second: "${second}"}
    num_prompts: 160
    num_samples: 1
    max_new_tokens: 48
  report: {report: [pretrain, sft, reward, second, raft, exploit, guarded], before: sft}
