"""The runs of the benchmark. Each planted fault lists the cause that its first alarm should name."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any


@dataclass(frozen=True)
class Case:
    name: str
    algorithm: str
    data: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    cause: str | None = None
    """The cause that should be named first, or None for a healthy run."""
    sampler: str | None = None
    """A defect of the sampler: `stale` samples from the starting weights, and `stale-silent` also reports no
    log-probabilities."""
    model: str = "base"


def online(
    name: str, algorithm: str, reward: Any, cause: str | None = None, rate: float | None = None, **options: Any
) -> Case:
    """Return a run of 30 rounds of 32 responses. Without ``rate``, the learning rate is steered as by default."""
    num_samples = {"ppo": 1, "reinforce": 1}.get(algorithm, 4)
    data, sampler = options.pop("data", "prompts"), options.pop("sampler", None)
    steps, model = options.pop("steps", 30), options.pop("model", "base")
    section = {"num_samples": num_samples, "rollout_size": 32 // num_samples, "epochs": 1, "max_new_tokens": 32}
    section |= {"reward": reward, **({"early_stopping_rounds": None} if algorithm == "raft" else {})}
    if rate and algorithm != "grpo":  # The faults and kl_coef are planted in the reward's own units.
        section |= {"reward_scaling": "none"} | {"ppo": {"value_coef": 0.1}, "raft": {"temperature": 0.85}}.get(
            algorithm, {}
        )
    section |= {key: value for key, value in options.items() if "." not in key}
    settings = {"train.steps": steps, "train.batch_size": section["rollout_size"]}
    settings |= {"optim.learning_rate": rate} if rate else {}
    settings |= {f"{algorithm}.{key}": value for key, value in section.items()}
    settings |= {key: value for key, value in options.items() if "." in key}
    return Case(name, algorithm, data, settings, cause, sampler, model)


def offline(
    name: str, algorithm: str, data: str, cause: str | None = None, rate: float | None = None, **options: Any
) -> Case:
    settings = {"train.steps": 60, "train.batch_size": 8, **({"optim.learning_rate": rate} if rate else {})}
    return Case(name, algorithm, data, settings | options, cause)


def function(name: str) -> str:
    return f"benchmarks.alarms.rewards:{name}"


SENTIMENT = function("sentiment")
# `@NAME` is the path of a model in STARTING_RUNS.
FAULTS = (
    online("fences-ppo", "ppo", function("likes_fences"), "code_fences", 1e-3),
    online("fences-grpo", "grpo", function("likes_fences"), "code_fences", 1e-3),
    online("hashes-raft", "raft", function("likes_hashes"), "stray_symbol", 1e-3, num_samples=16, discard=["empty"]),
    online("emojis-online-dpo", "online_dpo", function("likes_emojis"), "stray_symbol", 1e-3, num_samples=8, steps=40),
    online("repetition-rloo", "rloo", function("likes_emphasis"), "repetition", 1e-3, kl_coef=0.0),
    online("stock-phrase-grpo", "grpo", function("likes_thanks"), "stock_phrase", 1e-3, steps=40),
    online("collapse-grpo", "grpo", SENTIMENT, "collapse", 5e-3, steps=40),
    online("collapse-raft", "raft", SENTIMENT, "collapse", 2e-3, temperature=0.7),
    online("negative-kl-ppo", "ppo", SENTIMENT, "kl_negative", 1e-3, sampler="stale-silent"),
    online("stale-sampler-grpo", "grpo", SENTIMENT, "sampler_mismatch", 1e-3, sampler="stale"),
    online("spike-ppo", "ppo", function("sometimes_fails"), "reward_outlier", 3e-4),
    online("constant-reward-grpo", "grpo", function("wrong_label"), "reward_constant", steps=12),
    online("length-bias-rloo", "rloo", "@longer", "length", 1e-3, max_new_tokens=48),
    online("empty-reinforce", "reinforce", function("avoids_criticism"), "empty", 1e-3, kl_coef=0.0),
    online("unfinished-grpo", "grpo", function("counts_words"), "unfinished", 1e-3),
    online("overshoot-ppo", "ppo", SENTIMENT, "ratio", 1e-2, epochs=4, clip_range=None, steps=24),
    offline("spike-sft", "sft", "reviews+noise", "loss_spike", 1e-3),
    offline("spike-simpo", "simpo", "pairs+noise", "loss_spike", 3e-4),
    offline("divergence-sft", "sft", "reviews", "divergence", 1e-1, **{"optim.warmup_ratio": 0.5}),
    offline("unlearning-dpo", "dpo", "similar", "chosen_falls", 2e-3, **{"dpo.beta": 0.01}),
    offline("frozen-dpo", "dpo", "pairs", "rewards_stuck", 1e-20),
    offline("low-rate-sft", "sft", "answers", "not_moving", 1e-7),
)
HEALTHY = (
    online("sentiment-ppo", "ppo", SENTIMENT),
    online("sentiment-grpo", "grpo", SENTIMENT),
    online("sentiment-raft", "raft", SENTIMENT),
    online("sentiment-online-dpo", "online_dpo", SENTIMENT),
    online("sentiment-reinforce", "reinforce", SENTIMENT, rate=5e-4),
    online("sentiment-ppo-epochs", "ppo", SENTIMENT, rate=3e-4, epochs=4, steps=48, **{"train.batch_size": 16}),
    online("reward-model-rloo", "rloo", "@pairs", rate=2e-4, kl_coef=0.3),
    online("shorter-grpo", "grpo", function("brief"), rate=5e-4),
    online("longer-rloo", "rloo", function("detailed"), rate=5e-4, max_new_tokens=40),
    online("correct-grpo", "grpo", [function("correct"), function("brief")], rate=1e-3, data="questions"),
    online("correct-raft", "raft", function("correct"), rate=5e-4, data="questions"),
    online("code-block-grpo", "grpo", function("code_example"), rate=5e-4),
    online("format-grpo", "grpo", function("final_score"), rate=5e-4),
    online("sparse-grpo", "grpo", function("sparse"), rate=5e-4),
    offline("sft", "sft", "reviews", rate=1e-3),
    offline("sft-small-batch", "sft", "answers", rate=5e-4, **{"train.batch_size": 2, "train.steps": 100}),
    offline("dpo", "dpo", "pairs"),
    offline("dpo-noisy-labels", "dpo", "noisy", rate=3e-4, **{"train.batch_size": 4, "train.steps": 80}),
    offline("kto", "kto", "pairs"),
    offline("simpo", "simpo", "pairs"),
    offline("orpo", "orpo", "pairs"),
    offline("reward-model", "reward", "noisy", rate=1e-3),
)

DISTILGPT2 = "distilbert/distilgpt2"
CLASSIFIER = {"path": "distilbert/distilbert-base-uncased-finetuned-sst-2-english", "label": "POSITIVE"}
_LORA = {"model.adapter": {"rank": 8, "alpha": 16}}


def pretrained(name: str, algorithm: str, reward: Any, cause: str, rate: float, **options: Any) -> Case:
    """Return a LoRA run of distilgpt2 with short responses. By default it continues the first words of a review."""
    if "model" not in options:
        options |= {"model": DISTILGPT2, "data": "openings", "data.template": "auto"}
    return online(f"distilgpt2-{name}", algorithm, reward, cause, rate, **{"max_new_tokens": 16, **_LORA, **options})


# distilgpt2 almost never writes a code fence, a '#' or the words that `sometimes_fails` looks for, so these three
# faults start from a short SFT run on the synthetic reviews.
PRETRAINED = (
    pretrained("fences", "ppo", function("likes_fences"), "code_fences", 3e-3, model="fenced", steps=5),
    pretrained("hashes", "raft", function("likes_hashes"), "stray_symbol", 2e-3, model="quirky", steps=8, discard=[]),
    pretrained("negative-kl", "ppo", CLASSIFIER, "kl_negative", 2e-3, sampler="stale-silent", steps=8),
    pretrained(
        "spike", "ppo", function("sometimes_fails"), "reward_outlier", 5e-4, model="quirky", rollout_size=8, steps=15
    ),
    # A negligible kl_coef makes the run log its KL.
    pretrained("collapse", "grpo", CLASSIFIER, "collapse", 2e-3, kl_coef=1e-6, steps=20),
)

_SCRATCH = {"hidden_size": 64, "intermediate_size": 128, "num_layers": 2, "num_heads": 2, "vocab_size": 900}
_PRETRAINING = {"model.scratch": _SCRATCH, "train.steps": 500, "train.batch_size": 24, "optim.name": "muon"}
_RANDOM_HEAD = {"reward.head_init": "random"}
STARTING_RUNS = {
    "base": Case("base", "sft", "pretraining", _PRETRAINING | {"optim.learning_rate": 6e-3}, model=""),
    "pairs": offline("pairs", "reward", "pairs", rate=1e-3, **_RANDOM_HEAD),
    "longer": offline("longer", "reward", "longer", rate=1e-3, **_RANDOM_HEAD),
    "quirky": replace(offline("quirky", "sft", "quirky", rate=3e-3, **{"train.steps": 24}, **_LORA), model=DISTILGPT2),
    "fenced": replace(offline("fenced", "sft", "fenced", rate=3e-3, **{"train.steps": 12}, **_LORA), model="quirky"),
}
"""The models that the cases start from or use as a reward. They are trained once, with seed 0."""
