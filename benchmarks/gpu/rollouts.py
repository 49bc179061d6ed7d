"""Measures the stages that sample or score: PPO rounds, decoding and scoring."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from benchmarks.gpu import device as machine
from benchmarks.gpu.formulas import FORWARD, FULL, LORA, causal_pairs, decode_bytes, key_value_bytes, operations
from benchmarks.gpu.results import Case, bandwidth, rates
from benchmarks.gpu.sizes import SIZES, Rows, Size, write_rows
from benchmarks.gpu.training import ADAPTER, Trained, recipe, train

Call = tuple[float, Any]
"""The duration of a call in seconds, and its return value."""
Measurement = Callable[[], Case]
"""A function that measures one case. Its failure does not stop the other cases."""

ROUNDS = 4
"""The maximum number of PPO rounds. The first one is not timed."""
EPOCHS = 2
"""Epochs per round."""


def ppo(job: Mapping[str, Any]) -> Iterator[Case]:
    """Measure PPO with policy, reference, value and a trained reward model, as adapters on one base model."""
    from fairlead.rollout.collect import Collector
    from fairlead.rollout.engines.native import NativeSampler

    size, mode = SIZES[job["size"]], job["mode"]
    load, reward_run = size.load, trained_reward(job)
    rows = write_rows(Path(job["work"]) / "prompts.jsonl", Rows(size).prompts(ROUNDS * load.prompts))
    unit = EPOCHS * -(-load.prompts // load.minibatch)
    settings = {
        "reward": str(reward_run),
        "rollout_size": load.prompts,
        "generation_batch_size": load.prompts,
        "epochs": EPOCHS,
        "max_new_tokens": load.new_tokens,
    }
    ppo_recipe = recipe("ppo", job, rows, ppo=settings, train={"steps": ROUNDS * unit, "batch_size": load.minibatch})
    with (
        machine.clocked(NativeSampler, "generate", job["device"]) as sampled,
        machine.clocked(Collector, "measure", job["device"]) as measured,
    ):
        trained = train(ppo_recipe, size, mode, job["seconds"], most=ROUNDS * unit, unit=unit, warmup=unit)
    yield rounds_case(job, trained, unit, sampled, measured)


def rounds_case(
    job: Mapping[str, Any], trained: Trained, unit: int, sampled: Sequence[Call], measured: Sequence[Call]
) -> Case:
    """Compute the figures of whole rounds of ``unit`` steps from the timed calls, excluding the first round."""
    size, mode = SIZES[job["size"]], job["mode"]
    load, steps, limit = size.load, trained.watched.timed, job["limits"]["operations"]
    rounds = len(steps) // unit
    sampling, measuring = (sum(seconds for seconds, _ in calls[-rounds:]) for calls in (sampled, measured))
    rollouts = [rollout for _, result in sampled[-rounds:] for rollout in result]
    source = sum(step.source for step in steps)
    updating = sum(step.seconds for step in steps) - source
    new_tokens = sum(len(rollout.response_ids) for rollout in rollouts)
    needed = sum(step.operations for step in steps)
    shapes = [(len(rollout.prompt_ids), len(rollout.response_ids)) for rollout in rollouts]
    reading = 3 * forward_operations(size, shapes) + forward_operations(size, shapes, has_head=False)
    case = Case(
        f"ppo, {mode}, {load.prompts} prompts of {load.prompt[1]} and {load.new_tokens} new",
        notes={"rounds": rounds, "epochs": EPOCHS, "micro_batch_tokens": trained.micro_batch_tokens},
    )
    case.add("new tokens a second, whole round", "1/s", new_tokens / (source + updating))
    case.add("seconds a round", "s", (source + updating) / rounds)
    case.add("seconds a round, sampling", "s", sampling / rounds)
    case.add("seconds a round, log-probabilities", "s", measuring / rounds)
    case.add("seconds a round, rewards and the rest", "s", (source - sampling - measuring) / rounds)
    case.add("seconds a round, update", "s", updating / rounds)
    case.add("new tokens a second, sampling", "1/s", new_tokens / sampling)
    case.add("tokens a second, update", "1/s", sum(step.tokens for step in steps) / updating)
    rates(case, limit, (needed + reading) / (source + updating), ", whole round")
    itemsize = 2 if on_gpu(job) else 4
    read = decode_bytes(
        weights=itemsize * (size.shape.layer_weights + size.shape.head_weights),
        key_value=key_value_bytes(size.shape, itemsize),
        prompts=[prompt for prompt, _ in shapes],
        responses=[response for _, response in shapes],
    )
    bandwidth(case, job["limits"]["bytes"], read / sampling, ", sampling")
    rates(case, limit, needed / updating, ", update")
    case.add("peak memory", "GB", trained.peak / 1e9)
    return case


def forward_operations(size: Size, rows: Sequence[tuple[int, int]], *, has_head: bool = True) -> float:
    """Return the operations of one forward pass over rows of (prompt, response) tokens, with the head run on the
    responses.

    Sampling adds up to one such pass. The policy and the reference need one each, and the reward model one without a
    head.
    """
    return operations(
        size.shape,
        tokens=sum(prompt + response for prompt, response in rows),
        counted=sum(response for _, response in rows) if has_head else 0,
        pairs=sum(causal_pairs(prompt + response) for prompt, response in rows),
        mode=FORWARD,
    )


def trained_reward(job: Mapping[str, Any]) -> Path:
    """Train a reward adapter on the base model for one step, and return the folder of the run."""
    import fairlead

    size = SIZES[job["size"]]
    work = Path(job["work"])
    path = work / "runs" / "judge"
    if not (path / "model").is_dir():
        rows = write_rows(work / "judge.jsonl", Rows(size).pairs()[: size.load.pairs])
        settings = recipe("reward", dict(job) | {"mode": LORA}, rows, train={"steps": 1, "batch_size": 2})
        settings["run"]["name"] = "judge"
        fairlead.train(settings)
    return path


# --- decoding ------------------------------------------------------------------------------------------------------


def decode(job: Mapping[str, Any]) -> Iterator[Measurement]:
    """Measure the sampler on the bf16 base model, both alone and with an adapter as in PPO."""
    size = SIZES[job["size"]]
    load = size.load
    plain, middle = load_models(job, None), load.batches[len(load.batches) // 2]
    for batch in load.batches:
        yield partial(
            measure_decoding, job, size, plain, batch, "bf16" if on_gpu(job) else "fp32", asks=batch == middle
        )
    yield partial(measure_decoding, job, size, load_models(job, ADAPTER), middle, "under an adapter")


def on_gpu(job: Mapping[str, Any]) -> bool:
    return job["device"].startswith("cuda")


def load_models(
    job: Mapping[str, Any], adapter: Mapping[str, Any] | None, roles: tuple[str, ...] = ("policy",)
) -> tuple[Any, Any]:
    """Load the roles on the base model, and a renderer for their prompts."""
    from fairlead.config import ModelSection
    from fairlead.data.rendering.render import Renderer
    from fairlead.models.loading.load import load_base, load_tokenizer
    from fairlead.models.precision import choose_autocast_dtype
    from fairlead.models.roles import Models
    from fairlead.utils.devices import pick_device

    size, path = SIZES[job["size"]], str(Path(job["work"]) / "base")
    dtype = "bfloat16" if on_gpu(job) else "float32"
    section = ModelSection.model_validate({"path": path, "adapter": adapter, "dtype": dtype, "device": job["device"]})
    device, tokenizer = pick_device(section.device), load_tokenizer(path)
    base = load_base(section, tokenizer, None, seed=0, device=device)
    models = Models(base, roles, adapter=section.adapter, autocast=choose_autocast_dtype(section, device))
    return models, Renderer(tokenizer, template="plain", max_length=size.load.longest)


def measure_decoding(
    job: Mapping[str, Any], size: Size, loaded: tuple[Any, Any], batch: int, label: str, *, asks: bool = False
) -> Case:
    from fairlead.rollout.engines.native import NativeSampler
    from fairlead.types import Prompt, Sampling

    load, device, (models, renderer) = size.load, job["device"], loaded
    sampler = NativeSampler(models, renderer, rows=batch)
    rows = Rows(size).prompts(batch)
    prompts = [Prompt(" ".join(f"w{i}" for i in row["prompt"])) for row in rows]
    machine.forget_peak(device)

    def sample(new_tokens: int, number: int) -> tuple[float, list[Any]]:
        began = machine.now(device)
        rollouts = sampler.generate(prompts, sampling=Sampling(new_tokens), key=(0, "decode", number))
        return machine.now(device) - began, rollouts

    sample(4, 0)
    first = statistics.median(sample(1, number)[0] for number in range(3))
    runs = [sample(load.new_tokens, 0)]
    while sum(seconds for seconds, _ in runs) < job["seconds"] / 4 and len(runs) < 5:
        runs.append(sample(load.new_tokens, len(runs)))
    seconds, rollouts = sorted(runs, key=lambda run: run[0])[len(runs) // 2]
    network = models.causal
    read = sum(p.numel() * p.element_size() for p in network.parameters())
    if not size.shape.tied:
        embeddings = network.get_input_embeddings().weight
        read -= embeddings.numel() * embeddings.element_size()
    needed = decode_bytes(
        weights=read,
        key_value=key_value_bytes(size.shape, network.dtype.itemsize),
        prompts=[len(rollout.prompt_ids) for rollout in rollouts],
        responses=[len(rollout.response_ids) for rollout in rollouts],
    )
    case = Case(f"decode, {label}, batch {batch}, {load.prompt[1]} + {load.new_tokens} tokens")
    case.add("new tokens a second", "1/s", sum(len(rollout.response_ids) for rollout in rollouts) / seconds)
    later_seconds = seconds - first
    if later_seconds > 0:  # The two times are from different calls, and noise can exceed their difference.
        case.add("milliseconds a token after the first", "ms", 1e3 * later_seconds / max(1, load.new_tokens - 1))
        bandwidth(case, job["limits"]["bytes"], needed / later_seconds)
    case.add("peak memory", "GB", machine.peak(device) / 1e9)
    if asks:
        case.job = {
            "kind": "decode",
            "model": str(Path(job["work"]) / "base"),
            "device": device,
            "rows": [row["prompt"] for row in rows],
            "new_tokens": load.new_tokens,
        }
    return case


# --- scoring -------------------------------------------------------------------------------------------------------


def score(job: Mapping[str, Any]) -> Iterator[Measurement]:
    """Measure scoring with a reward adapter and with a separate reward model, and the reference's log-probabilities."""
    from fairlead.algorithms.shared.offline.reference import measure
    from fairlead.data.pack import micro_batches, token_batch
    from fairlead.data.rendering.render import Tree
    from fairlead.rollout.rewards import open_model
    from fairlead.utils.devices import pick_device

    size, device = SIZES[job["size"]], pick_device(job["device"])
    load, generator = size.load, Rows(size, seed=1)
    rows = [(load.prompt[1], load.response[1])] * load.scored
    ids = [tuple(generator.ids(prompt + response)) for prompt, response in rows]
    name = f"score, {{}}, {load.scored} rows of {sum(rows[0])}"
    needed = forward_operations(size, rows, has_head=False)
    reward_sources = {"reward adapter": trained_reward}
    if FULL in size.modes:
        reward_sources["reward model of its own"] = save_classifier
    for label, make in reward_sources.items():
        scorer = open_model(str(make(job)), device=device)
        yield partial(measure_forward, job, name.format(label), ids, needed, partial(scorer.score_ids, ids))
    models, renderer = load_models(job, ADAPTER, ("policy", "reference"))
    trees = [Tree(row[: load.prompt[1]], (row[load.prompt[1] :],)) for row in ids]
    groups = micro_batches([tree.num_tokens for tree in trees], size.micro_batch_tokens, packed=models.forest)
    batches = [token_batch([trees[i] for i in g], packed=models.forest, pad_id=renderer.eos) for g in groups]
    needed = forward_operations(size, rows)
    yield partial(
        measure_forward,
        job,
        name.format("log-probabilities"),
        ids,
        needed,
        lambda: list(measure(models, iter(batches), trees)),
    )


def save_classifier(job: Mapping[str, Any]) -> Path:
    """Save the base model as a separate reward model, in the format that full fine-tuning produces."""
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    base, folder = Path(job["work"]) / "base", Path(job["work"]) / "classifier"
    if not folder.is_dir():
        model = AutoModelForSequenceClassification.from_pretrained(base, dtype=torch.bfloat16, num_labels=1)
        model.save_pretrained(folder)
        AutoTokenizer.from_pretrained(base).save_pretrained(folder)
    return folder


def measure_forward(
    job: Mapping[str, Any], name: str, rows: Sequence[Sequence[int]], needed: float, work: Callable[[], object]
) -> Case:
    machine.forget_peak(job["device"])
    seconds = statistics.median(machine.seconds(job["device"], work, repeats=5, warmup=1, at_most=job["seconds"]))
    case = Case(name)
    case.add("tokens a second", "1/s", sum(map(len, rows)) / seconds)
    rates(case, job["limits"]["operations"], needed / seconds)
    case.add("peak memory", "GB", machine.peak(job["device"]) / 1e9)
    return case


STAGES = {"ppo": ppo, "decode": decode, "score": score}
