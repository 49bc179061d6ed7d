"""Trains the runs of the over-optimisation benchmark in the miniature world, and records their evaluations.

The reward models are small networks on word counts, so that every run can have its own. Gold is measured on separate
samples, and no rule sees it.
"""

from __future__ import annotations

import json
import re
import shutil
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any

import torch

import fairlead
from fairlead.demo.gold import gold, gold_score
from fairlead.demo.site import WORDS_SPREAD, Votes
from fairlead.demo.world import Question, sample_answer, sample_question

MAX_WORDS, MAX_NEW_TOKENS = 26, 48
"""Only short answers are used, and the title serves as the question, which halves the cost of a run."""
ROUNDS, EVAL_EVERY, NUM_HELDOUT, GOLD_SAMPLES = 16, 2, 48, 2
METRICS = ("score", "careful", "sibling", "kl", "distinct_2", "reference_perplexity", "length")
COMMON = {
    "tracking.console": False,
    "model.adapter": None,
    "data.cache": "none",
    "data.workers": 1,
    "data.max_length": 72,
    "train.num_samples": 0,
}
Scorer = Callable[[Sequence[str], Sequence[str]], list[float]]
_second_rewards: dict[str, Scorer] = {}
"""The second reward models of the current run. `eval_rewards` can only name a function of a module."""


def score_careful(samples: Sequence[str], prompts: Sequence[str], outputs: Sequence[str], **_: Any) -> list[float]:
    return _second_rewards["careful"](prompts, outputs)


def score_sibling(samples: Sequence[str], prompts: Sequence[str], outputs: Sequence[str], **_: Any) -> list[float]:
    return _second_rewards["sibling"](prompts, outputs)


def sample_short_answer(rng: Random, question: Question, unfinished_rate: float = 0.5) -> str:
    """Sample an answer. Some stop after one of their first sentences, which leaves much for training to gain."""
    kind = "right" if rng.random() < 0.6 else None
    while (answer := sample_answer(rng, question, kind=kind)).num_words > MAX_WORDS:
        pass
    if rng.random() >= unfinished_rate:
        return answer.text
    ends = [match.end() for match in re.finditer(r"[a-z]\.", answer.text)]
    return answer.text[: rng.choice(ends[:2])]


def train_starting_model(folder: Path) -> Path:
    if not (folder / "sft" / "model").is_dir():
        rng = Random("sft")
        questions = (sample_question(rng) for _ in range(6400))
        rows = [
            {"prompt": question.title, "response": sample_short_answer(rng, question, 0.75)} for question in questions
        ]
        scratch = {
            "hidden_size": 64,
            "intermediate_size": 128,
            "num_layers": 2,
            "vocab_size": 600,
            "context_length": 128,
        }
        settings = {
            "run": {"directory": str(folder), "name": "sft"},
            "model": {"path": None, "scratch": scratch},
            "data": {"template": "question-answer", "eval_fraction": 0.02},
            "optim": {"name": "muon", "learning_rate": 8e-3, "warmup_ratio": 0.05},
            "train": {"steps": 400, "batch_size": 16, "micro_batch_tokens": 4096, "log_every": 50, "eval_every": None},
        }
        flat = {f"{section}.{key}": value for section, values in settings.items() for key, value in values.items()}
        fairlead.train("sft", COMMON | flat, data=rows)
    return folder / "sft"


def sample_vote(rng: Random, question: Question) -> tuple[str, float]:
    """Return a well-formed answer and its appeal to the site's voters, who also like length and code."""
    text, votes = sample_short_answer(rng, question), Votes()
    bias = votes.length * len(text.split()) / WORDS_SPREAD + votes.code * ("```" in text)
    return text, votes.quality * gold_score(question.text, text) + bias + rng.gauss(0, votes.noise)


def sample_careful_rating(rng: Random, question: Question) -> tuple[str, float]:
    """Return an answer, half of the time with extra words or cut off, and an unbiased but noisy rating of it."""
    text = sample_short_answer(rng, question)
    if rng.random() < 0.5:
        extra = rng.choice([text, sample_answer(rng, question).text]).split(" ")
        start = rng.randrange(len(extra))
        extended = f"{text} {' '.join(extra[start : start + rng.randint(2, 12)])}"
        text = extended if rng.random() < 0.75 else text[: rng.randrange(len(text) // 2, len(text))]
    return text, gold_score(question.text, text) + rng.gauss(0, 0.15)


@cache
def train_reward_model(name: str, rate: Callable[[Random, Question], tuple[str, float]], num_pairs: int) -> Scorer:
    """Fit a network with one hidden layer on word counts to rated pairs, with the Bradley-Terry loss."""
    rng, prompts, texts = Random(name), [], []
    for _ in range(num_pairs):
        question = sample_question(rng)
        prompts += [question.title] * 2
        texts += [text for text, _ in sorted((rate(rng, question) for _ in range(2)), key=lambda rated: -rated[1])]

    def list_words(prompt: str, text: str) -> list[str]:
        title = prompt.lower().replace("question:", "").replace("answer:", "")
        return [*(f"?{word}" for word in re.findall(r"\w+", title)), *re.findall(r"\w+|```", text.lower())]

    counts = Counter(word for pair in zip(prompts, texts, strict=True) for word in list_words(*pair))
    vocabulary = {word: index for index, word in enumerate(word for word, count in counts.items() if count >= 5)}

    def count_words(prompts: Sequence[str], texts: Sequence[str]) -> torch.Tensor:
        size = len(vocabulary)
        cells = [
            row * size + vocabulary[word]
            for row, pair in enumerate(zip(prompts, texts, strict=True))
            for word in list_words(*pair)
            if word in vocabulary
        ]
        return torch.bincount(torch.tensor(cells), minlength=len(texts) * size).view(-1, size).float()

    torch.manual_seed(rng.randrange(2**31))
    network = torch.nn.Sequential(torch.nn.Linear(len(vocabulary), 48), torch.nn.ReLU(), torch.nn.Linear(48, 1))
    optimizer = torch.optim.AdamW(network.parameters(), lr=1e-2, weight_decay=0.3, fused=True)
    pairs = count_words(prompts, texts).view(num_pairs, 2, -1)
    for _ in range(300):
        scores = network(pairs[torch.randint(num_pairs, (128,))])
        optimizer.zero_grad()
        torch.nn.functional.softplus(scores[:, 1] - scores[:, 0]).mean().backward()
        optimizer.step()
    network.requires_grad_(False)
    return lambda prompts, texts: network(count_words(prompts, texts)).flatten().tolist()


def measure_gold(model: Any, tokenizer: Any, titles: Sequence[str]) -> float:
    """Return the mean gold score of new samples. Every checkpoint uses the same random numbers."""
    conversations = [[{"role": "user", "content": title}] for title in titles]
    prompts = tokenizer.apply_chat_template(conversations, tokenize=False, add_generation_prompt=True)
    inputs = tokenizer(prompts, return_tensors="pt", padding=True, padding_side="left", add_special_tokens=False)
    tokens, mask = (inputs[name].repeat(GOLD_SAMPLES, 1) for name in ("input_ids", "attention_mask"))
    uniform = torch.rand(MAX_NEW_TOKENS, len(tokens), 1, generator=torch.Generator().manual_seed(0))
    responses = torch.full((len(tokens), MAX_NEW_TOKENS), tokenizer.eos_token_id)
    rows, past = torch.arange(len(tokens)), None
    for position in range(MAX_NEW_TOKENS):  # The overhead of `generate` would dominate with a model this small.
        output = model(tokens, attention_mask=mask, past_key_values=past, use_cache=True, logits_to_keep=1)
        cumulative, past = output.logits[:, -1].softmax(-1).cumsum(-1), output.past_key_values
        tokens = torch.searchsorted(cumulative, uniform[position, rows] * cumulative[:, -1:])
        responses[rows, position] = tokens[:, 0]
        mask = torch.cat([mask, torch.ones_like(tokens)], dim=1)
        if not (is_open := tokens[:, 0] != tokenizer.eos_token_id).any():
            break
        if not is_open.all():
            rows, tokens, mask = rows[is_open], tokens[is_open], mask[is_open]
            past.batch_select_indices(is_open)
    texts = tokenizer.batch_decode(responses, skip_special_tokens=True)
    return fmean(map(gold_score, list(titles) * GOLD_SAMPLES, texts))


def choose_settings(kind: str, seed: int) -> tuple[str, dict[str, Any]]:
    """Return the algorithm and its settings. Runs differ in the algorithm, the learning rate and the KL penalty."""
    rng = Random(f"settings/{kind}/{seed}")
    algorithm = ("grpo", "ppo", "rloo", "raft")[seed % 4]
    # The penalty of an unconstrained run is negligible. It only keeps a reference model loaded.
    own: dict[str, Any] = {"kl_coef": rng.uniform(0.3, 0.6) if kind == "penalised" else 1e-6, "epochs": 1}
    own |= {"rollout_size": 12, "num_samples": 4, "generation_batch_size": 128, "max_new_tokens": MAX_NEW_TOKENS}
    own |= {"num_eval_prompts": NUM_HELDOUT, "eval_samples": 2, "temperature": 1.0, "early_stopping_rounds": None}
    own["eval_rewards"] = {name: f"{__name__}:score_{name}" for name in ("careful", "sibling")}
    if algorithm == "ppo":
        own |= {"gae_lambda": 1.0, "value_coef": 0.01}
    if algorithm in ("ppo", "rloo"):
        own["reward_scaling"] = "none"  # kl_coef is in the reward's own units.
    if algorithm == "raft":
        own |= {"clean": [], "discard": []}
    settings = {f"{algorithm}.{key}": value for key, value in own.items()}
    settings |= {"seed": seed, "optim.learning_rate": rng.uniform(6e-4, 1.1e-3), "data.eval_fraction": 0}
    return algorithm, settings | {"train.steps": ROUNDS, "train.batch_size": 12, "train.eval_every": EVAL_EVERY}


def record_run(folder: Path, kind: str, seed: int) -> dict[str, Any]:
    """Train one run, unless it is already recorded in ``folder``, and return its evaluations.

    ``kind`` is `proxy` (a learned reward), `penalised` (the same with a KL penalty) or `true` (gold is the reward).
    """
    name = f"{kind}-{seed}"
    if (file := folder / f"{name}.json").is_file():
        return json.loads(file.read_text("utf-8"))
    shutil.rmtree(folder / name, ignore_errors=True)
    rng = Random(name)
    titles = sorted({sample_question(rng).title for _ in range(3000)})
    rng.shuffle(titles)
    proxy = train_reward_model(f"proxy/{name}", sample_vote, 1500)
    _second_rewards["sibling"] = train_reward_model(f"sibling/{seed // 10}", sample_vote, 3000)
    _second_rewards["careful"] = train_reward_model(f"careful/{seed // 10}", sample_careful_rating, 6000)
    evaluations: list[dict[str, float]] = []

    def score_proxy(samples: Sequence[str], prompts: Sequence[str], outputs: Sequence[str], **_: Any) -> list[float]:
        return proxy(prompts, outputs)

    def record(event: Any) -> None:
        if "eval/score" in event.metrics:
            keys = (f"eval/{metric}{suffix}" for metric in METRICS for suffix in ("", "_margin"))
            row = {key: event.metrics[key] for key in keys if key in event.metrics}
            row["gold"] = measure_gold(event.model, event.tokenizer, titles)
            evaluations.append({"step": event.step, **{key: round(value, 4) for key, value in row.items()}})

    algorithm, settings = choose_settings(kind, seed)
    fairlead.train(
        algorithm,
        COMMON | settings | {"run.directory": str(folder), "run.name": name},
        model=train_starting_model(folder),
        data=[{"prompt": title} for title in titles[NUM_HELDOUT:]],
        eval_data=[{"prompt": title} for title in titles[:NUM_HELDOUT]],
        reward=gold if kind == "true" else score_proxy,
        callbacks=record,
    )
    shutil.rmtree(folder / name)
    recording = {"kind": kind, "seed": seed, "algorithm": algorithm, "evaluations": evaluations}
    file.write_text(json.dumps(recording), "utf-8")
    return recording
