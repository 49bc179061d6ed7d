"""Trains, samples and merges one tiny checkpoint, and compares the log-probabilities with plain transformers."""

from __future__ import annotations

import json
from copy import deepcopy

import peft
import torch
import transformers

import fairlead
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.loading.load import prepare
from fairlead.models.merge import merge
from fairlead.models.roles import Models
from fairlead.rollout.engines import open_sampler
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.policy import load_policy
from fairlead.types import Prompt, Sampling
from tests.census.models import build_tokenizer, get_auto_class, save_checkpoint

TOLERANCE = 1e-4
RESPONSES = {"Which bird is small?": "The wren.", "Two and two?": "Four, of course.", "Sea?": "Grey.", "Hi": "Hello!"}
DEMONSTRATIONS = [{"prompt": prompt, "response": response} for prompt, response in RESPONSES.items()]
PAIRS = [{"prompt": prompt, "chosen": response, "rejected": "No."} for prompt, response in RESPONSES.items()]
CPU = torch.device("cpu")


def train(algorithm, model, folder, settings=None, data=None):
    """Train for two steps in ``folder``."""
    short = {"train.steps": 2, "train.batch_size": 4, "data.eval_fraction": 0, "train.num_samples": 0}
    short |= {"run.directory": str(folder.parent), "run.name": folder.name, "train.log_every": 1}
    rows = folder.with_suffix(".jsonl")
    rows.write_text("".join(json.dumps(row) + "\n" for row in data or PAIRS))
    return fairlead.train(algorithm, short | (settings or {}), model=str(model), data=str(rows))


def read_fallbacks(run):
    paths = json.loads((run / "manifest.json").read_text("utf-8"))["fast_paths"]
    return {name: path["reason"] for name, path in paths.items() if not path["used"]}


def is_trainable(model_type, folder):
    """Return whether plain transformers and peft can save, load, sample and train the type at a tiny size."""
    try:
        save_checkpoint(model_type, folder)
        assert transformers.AutoTokenizer.from_pretrained(folder)("hi").input_ids
        model, ids = load_plain(model_type, folder), torch.randint(3, 200, (2, 9))
        model.generate(input_ids=ids, max_new_tokens=3)
        adapted = peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear"))
        adapted(input_ids=ids, labels=ids).loss.backward()
    except Exception:
        return False
    return True


def load_plain(model_type, folder, adapter=None):
    model, info = get_auto_class(model_type).from_pretrained(folder, dtype=torch.float32, output_loading_info=True)
    assert not info["missing_keys"]
    return (peft.PeftModel.from_pretrained(model, adapter) if adapter else model).eval()


@torch.no_grad()
def compute_plain_logprobs(model, rollout):
    ids = torch.tensor([rollout.prompt_ids + rollout.response_ids])
    logits = model(input_ids=ids, attention_mask=torch.ones_like(ids), use_cache=False).logits[0, :-1]
    return logits.log_softmax(-1).gather(1, ids[0, 1:, None])[len(rollout.prompt_ids) - 1 :, 0]


def compare_policy(run, *plain_models):
    """Assert that the sampler and the trainer compute the log-probabilities of each plain model."""
    policy = load_policy(str(run), device=CPU)
    sampler = open_sampler("native", policy.models, policy.renderer)
    prompts = [Prompt(text) for text in ("Which bird is small?", "Hi")]
    rollouts = sampler.generate(prompts, sampling=Sampling(6, shortest_limit=2), key=(0,), num_samples=2)
    trees = [Tree(rollout.prompt_ids, [rollout.response_ids]) for rollout in rollouts]
    measured = measure_tokens(policy.models, trees, temperature=1.0, budget=1024, others=())["behaviour_logprobs"]
    for model in plain_models:
        for rollout, logprobs in zip(rollouts, measured, strict=True):
            expected = compute_plain_logprobs(model, rollout)
            for name, actual in (("trainer", logprobs), ("sampler", torch.tensor(rollout.behaviour_logprobs))):
                difference = float((actual - expected).abs().max())
                assert difference < TOLERANCE, f"the {name}'s log-probabilities differ by {difference:.1g}"
    return policy


def compare_gradients(model):
    """Assert that a batch with shared prompts and uneven lengths has the gradient of its texts taken one by one."""
    trees = [Tree(range(10, 30), [range(40, 62), (7, 8)]), Tree((10, 11, 5), [(9,), range(70, 79)])]
    plain = deepcopy(model)
    for tree in trees:
        for response in tree.responses:
            ids = torch.tensor([[*tree.prompt, *response]])
            logits = plain(input_ids=ids, attention_mask=torch.ones_like(ids), use_cache=False).logits[0, :-1]
            logits.log_softmax(-1).gather(1, ids[0, 1:, None])[-len(response) :].sum().backward()

    models = Models(prepare(model, build_tokenizer(), None, CPU), ("policy",)).eval()
    with models.use("policy"):
        models(token_batch(trees, packed=models.forest, pad_id=0), frozenset({"logprobs"})).logprobs.sum().backward()

    pairs = [
        (ours, theirs)
        for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True)
        if ours.requires_grad and theirs.grad is not None
    ]
    largest = max(float(theirs.grad.abs().max()) for _, theirs in pairs)
    for ours, theirs in pairs:
        torch.testing.assert_close(ours.grad, theirs.grad, atol=TOLERANCE * largest, rtol=0)
    return models


def check_model_type(model_type, base, folder):
    """Return the names of the fast paths that the type uses. Raises if a stage fails or a number is wrong."""
    run = train("sft", base, folder / "sft", {"optim.learning_rate": 1e-3}).path
    manifest = merge(run, folder / "merged")
    plain = load_plain(model_type, base, run / "model"), load_plain(model_type, folder / "merged")
    paths = compare_policy(run, *plain).models.fast_paths.as_dict() | manifest["fast_paths"]
    compare_gradients(load_plain(model_type, base))
    paths["memory_trace"] = {"used": "memory_trace" not in read_fallbacks(run)}
    assert "memory could not be estimated" not in (run / "train.log").read_text("utf-8")
    return sorted(name for name, path in paths.items() if path["used"])
