# Teach a chat model to answer in one short sentence: SFT on 64 examples, followed by GRPO with two rule-based rewards.
# A response gets 1 for being one short sentence, and 1 for containing a keyword of the correct answer.
#
#   fairlead demo chat
#
# runs this pipeline on SmolLM2-135M-Instruct with built-in, model-written questions. To use your own model or
# questions:
#
#   fairlead pipeline demo-chat model=MODEL data=FOLDER
#
# FOLDER must contain sft.jsonl (columns prompt and response), and prompts.jsonl and heldout_prompts.jsonl (columns
# prompt and answer, which is a list of keywords).
name: demo-chat
seed: 0
model: null
data: null
adapter: {rank: 16, alpha: 32}
short: {rule: regex, name: short, arguments: {pattern: '([^.!?\n]|[.!?](?=\S)){10,100}[.!?]', whole: true}}
right: {function: "fairlead.demo.chat:right", name: right}
stages:
  sft:
    train: sft
    model: {path: "${model}", adapter: "${adapter}"}
    data: {path: "${data}/sft.jsonl"}
    train.num_samples: 0
  grpo:
    train: grpo
    model: {path: "${sft}", adapter: "${adapter}"}
    data: {path: "${data}/prompts.jsonl", eval_path: "${data}/heldout_prompts.jsonl"}
    train.steps: 8  # This keeps the demo within five minutes on a CPU.
    train.num_samples: 0
    grpo: {reward: ["${short}", "${right}"], max_new_tokens: 32, eval_samples: 1}
  evaluation:
    evaluate: [sft, grpo]
    reference: beginning
    prompts: "${data}"
    scores: {short: "${short}", right: "${right}"}
    num_prompts: 64
    max_new_tokens: 64
    temperature: 0  # The luck of one sample per question would outweigh a change in the keywords.
  report: {report: [sft, grpo]}
