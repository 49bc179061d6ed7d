# trlX's random-walks task: find a path to the goal in a graph of 21 nodes, with a walk of length 10 at most. The reward
# is 1 for the shortest path and 0 for not reaching the goal.
#
#   fairlead pipeline random-walks
#
# The graph and its walks are generated from the seed, so no data is needed.
# Hardware: about 10 minutes on 2 CPU cores.
name: random-walks
seed: 0
optimality: "fairlead.demo.walks:optimality"
shared:
  data: {path: "${prepared}", template: plain, max_length: 11, eval_fraction: 0}
  optim: {learning_rate: 3e-4, schedule: linear}
  steps: 160
  starts: 10
  rounds:  # 20 rounds. Each samples 7 walks from each of the 20 starting nodes, then trains for 4 epochs of 2 steps.
    reward: "${optimality}"
    rollout_size: 20
    generation_batch_size: 200  # A whole round or evaluation fits into one batch.
    num_samples: 7
    epochs: 4
    max_new_tokens: 9
    eval_prompts: [b, c, d, e, f, g, h, i, j, k, l, m, n, o, p, q, r, s, t, u]
    eval_samples: 10
stages:
  prepared: {prepare: random-walks}
  pretrain:
    train: pretrain
    model: {path: null, scratch: {hidden_size: 144, num_layers: 6, num_heads: 12, vocab_size: 300, context_length: 32}}
    data: {path: "${prepared}", max_length: 11, eval_fraction: 0.05}
    optim: {learning_rate: 1e-3, warmup_ratio: 0.05}
    train.steps: 200
    train.batch_size: 100
    train.log_every: 10
    train.eval_every: 50
  ppo:
    train: ppo
    model: {path: "${pretrain}", adapter: null}
    data: "${shared.data}"
    optim: "${shared.optim}"
    train.steps: "${shared.steps}"
    train.batch_size: "${shared.starts}"
    train.log_every: 8
    train.eval_every: 8
    ppo: "${shared.rounds}"
    ppo.kl_coef: 0.0
    ppo.value_coef: 1.2
    ppo.reward_clip: 1.0
    ppo.num_eval_prompts: 64
    ppo.reward_scaling: none
    ppo.reward_center: false
  rloo:
    train: rloo
    model: {path: "${pretrain}", adapter: null}
    data: "${shared.data}"
    optim: "${shared.optim}"
    train.steps: "${shared.steps}"
    train.batch_size: "${shared.starts}"
    train.log_every: 8
    train.eval_every: 8
    rloo: "${shared.rounds}"
    rloo.kl_coef: 0.0
    rloo.num_eval_prompts: 64
    rloo.reward_scaling: none
    rloo.reward_center: false
  grpo:
    train: grpo
    model: {path: "${pretrain}", adapter: null}
    data: "${shared.data}"
    optim: "${shared.optim}"
    train.steps: "${shared.steps}"
    train.batch_size: "${shared.starts}"
    train.log_every: 8
    train.eval_every: 8
    grpo: "${shared.rounds}"
    grpo.kl_coef: 0.0
    grpo.num_eval_prompts: 64
  raft:
    train: raft
    model: {path: "${pretrain}", adapter: null}
    data: "${shared.data}"
    optim: "${shared.optim}"
    train.steps: "${shared.steps}"
    train.batch_size: "${shared.starts}"
    train.log_every: 8
    train.eval_every: 8
    raft: "${shared.rounds}"
    raft.kl_coef: 0.0
    raft.temperature: 1.0
    raft.early_stopping_rounds: null
    raft.clean: [first_turn, strip]
    raft.discard: [empty, hashes, repeats]
    raft.num_eval_prompts: 64
  online_dpo:  # Iterative DPO on the best and the worst walk from each starting node.
    train: online-dpo
    model: {path: "${pretrain}", adapter: null}
    data: "${shared.data}"
    optim: {learning_rate: 1.5e-4, schedule: linear}  # At 3e-4, it collapses early to one walk per starting node.
    train.steps: "${shared.steps}"
    train.batch_size: "${shared.starts}"
    train.log_every: 8
    train.eval_every: 8
    online_dpo: "${shared.rounds}"
    online_dpo.loss: {sigmoid: 1, sft: 1}  # Without the SFT term, it converges to worse walks.
    online_dpo.beta: 0.1
    online_dpo.reference: round
    online_dpo.missing_eos_penalty: 0.0
    online_dpo.discard: [empty]
    online_dpo.num_eval_prompts: 64
    online_dpo.reward_scaling: none
  dpo:  # Offline DPO on pairs of the pretraining walks.
    train: dpo
    train.safeguards: false
    model: {path: "${pretrain}", adapter: null}
    data: "${shared.data}"
    optim: {learning_rate: 2e-4, schedule: linear}
    train.steps: "${shared.steps}"
    train.batch_size: 32
    train.log_every: 8
    dpo: {beta: 0.3, loss: {sigmoid: 1, sft: 1}}  # Without the SFT term, it unlearns both walks of a pair.
  evaluation:
    evaluate: [pretrain, ppo, rloo, grpo, raft, online_dpo, dpo]
    reference: pretrain
    prompts: "${prepared}/prompts.jsonl"
    scores: {optimality: "${optimality}"}
    num_prompts: 20
    num_samples: 50
    max_new_tokens: 9
