# RAFT as separate stages, on trlX's random-walks task. Each round samples walks, scores them, selects the best, and
# fine-tunes the next policy on them. Only one model is in memory at a time. docs/guides/raft.md describes the output of
# each stage.
#
#   fairlead pipeline raft-tiny
#
# The graph and its walks are generated from the seed, so no data is needed.
# Hardware: about 30 seconds on a CPU, mostly for pretraining.
name: raft-tiny
seed: 0
optimality: "fairlead.demo.walks:optimality"
model:
  path: null
  scratch: {hidden_size: 64, num_layers: 2, num_heads: 4, vocab_size: 300, context_length: 32}
stages:
  prepared: {prepare: random-walks}
  pretrain:
    train: pretrain
    model: "${model}"
    data: {path: "${prepared}", max_length: 11, eval_fraction: 0.05}
    optim: {learning_rate: 3e-3, warmup_ratio: 0.05}
    train.steps: 100
    train.batch_size: 100
    train.log_every: 10
    train.eval_every: null
  rounds:
    repeat: 3
    start: "${pretrain}"
    stages:
      samples:
        generate: "${previous}"
        prompts: "${prepared}/prompts.jsonl"
        rollout_size: 20
        num_samples: 32
        max_new_tokens: 9
        data: {template: plain, max_length: 16}
      scored: {score: "${samples}", reward: "${optimality}"}
      selected: {select: "${scored}", keep: 4}
      policy:
        train: sft
        model: {path: "${previous}", adapter: null}
        data: {path: "${selected}", template: plain, max_length: 16, eval_fraction: 0}
        optim: {learning_rate: 1e-3, schedule: constant}
        train.epochs: 4
        train.batch_size: 20
        train.num_samples: 0
  evaluation:
    evaluate: [pretrain, rounds]
    reference: pretrain
    prompts: "${prepared}/prompts.jsonl"
    scores: {optimality: "${optimality}"}
    num_prompts: 20
    num_samples: 20
    max_new_tokens: 9
