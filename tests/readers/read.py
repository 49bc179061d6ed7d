"""Computes a saved model's outputs with another library, in the interpreter that has that library installed.

Usage: read.py READER FOLDER ANSWER < conversations. The last line of stdout is JSON.
"""

import json
import sys

MAX_NEW_TOKENS = 12


def run_transformers(folder, conversations, answer):
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, torch_dtype=torch.float32).eval()
    return _compute_outputs(model, tokenizer, conversations, answer)


def run_peft(folder, conversations, answer):
    import torch
    from peft import AutoPeftModelForCausalLM
    from transformers import AutoTokenizer

    model = AutoPeftModelForCausalLM.from_pretrained(folder, torch_dtype=torch.float32).eval()
    return _compute_outputs(model, AutoTokenizer.from_pretrained(folder), conversations, answer)


def _compute_outputs(model, tokenizer, conversations, answer):
    import torch

    results = []
    for turns in conversations:
        inputs = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_tensors="pt", return_dict=True)
        ids, response_ids = inputs["input_ids"], tokenizer(answer, add_special_tokens=False)["input_ids"]
        with torch.no_grad():
            logits = model(torch.cat([ids, torch.tensor([response_ids])], 1)).logits[0, ids.shape[1] - 1 : -1]
            generated = model.generate(**inputs, do_sample=False, max_new_tokens=MAX_NEW_TOKENS)[0, ids.shape[1] :]
        logprobs = logits.log_softmax(-1).gather(1, torch.tensor(response_ids)[:, None])[:, 0]
        results.append({"ids": ids[0].tolist(), "logprobs": logprobs.tolist(), "answer": generated.tolist()})
    return results


def run_vllm(folder, conversations, answer):
    import os

    os.environ |= {"VLLM_ENABLE_V1_MULTIPROCESSING": "0", "VLLM_CPU_CI_ENV": "1"}
    from vllm import LLM, SamplingParams, TokensPrompt

    llm = LLM(folder, dtype="float32", enforce_eager=True, max_model_len=256, kv_cache_memory_bytes=1 << 28)
    tokenizer = llm.get_tokenizer()
    response_ids = tokenizer(answer, add_special_tokens=False)["input_ids"]
    results = []
    for turns in conversations:
        reply = llm.chat(turns, SamplingParams(temperature=0, max_tokens=MAX_NEW_TOKENS), use_tqdm=False)[0]
        ids = list(reply.prompt_token_ids)
        sequence = TokensPrompt(prompt_token_ids=ids + response_ids)
        scored = llm.generate(sequence, SamplingParams(max_tokens=1, prompt_logprobs=0), use_tqdm=False)[0]
        logprobs = [scored.prompt_logprobs[len(ids) + at][token].logprob for at, token in enumerate(response_ids)]
        results.append({"ids": ids, "logprobs": logprobs, "answer": list(reply.outputs[0].token_ids)})
    return results


if __name__ == "__main__":
    reader, folder, answer = sys.argv[1:]
    outputs = {"transformers": run_transformers, "peft": run_peft, "vllm": run_vllm}[reader](
        folder, json.load(sys.stdin), answer
    )
    print("\n" + json.dumps(outputs))
