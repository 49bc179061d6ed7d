"""Formats a memory plan as the summary at the start of a run, and as tables for `fairlead inspect`.

One GB is 1e9 bytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from fairlead.config import Recipe
from fairlead.data.rendering.render import Renderer
from fairlead.data.stats.show import TextSection
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.fast.tiles import TILE_TOKENS
from fairlead.run.memory.other_models import VLLM
from fairlead.run.memory.plan import MAX_MEMORY_FRACTION, BuildModels, Plan, plan_run
from fairlead.run.memory.sizes import total
from fairlead.run.memory.texts import tokenize_sample
from fairlead.run.memory.tree import Node, iter_tree_lines
from fairlead.types import Algorithm
from fairlead.utils.messages import RoutineText, WarningText

RULE_OF_THUMB_MIN_PARAMETERS = 10**9
"""The minimum number of parameters for which the rule of thumb is shown."""
MIN_REPORTED_FRAGMENTATION = 10**9
"""The fragmentation in bytes that is worth reporting when a run comes close to the memory limit."""


def summary(plan: Plan) -> list[str]:
    """Return lines that describe the model, the trainable parameters and the peak memory."""
    base = plan.parts[0]
    trained_roles = ", ".join(part.role for part in plan.parts if part.trainable)
    weights = format_bytes(base.weights)
    if plan.gathered:
        weights += " on each rank"

    sizes = [
        f"model: {plan.architecture}, {plan.layers} layers, {base.parameters:,} parameters ({weights})",
        f"trainable: {plan.trainable:,} of {plan.parameters:,} parameters ({plan.share:.4%}; {trained_roles})",
        f"memory: {describe_peak(plan)}",
    ]
    return [*map(RoutineText, sizes), *list_remarks(plan)]


def list_remarks(plan: Plan) -> list[str]:
    """Return what the run does to fit in memory, and a warning if it does not."""
    messages: list[str] = []
    if plan.adjusted:
        settings = " ".join(f"{key}={str(value).lower()}" for key, value in plan.adjusted.items())
        messages.append(f"to fit in memory, the run uses {settings}")
    if plan.tiles:
        messages.append(f"to fit in memory, MLPs and norms are computed in tiles of {TILE_TOKENS:,} tokens")
    if plan.offloaded_bytes:
        messages.append(_describe_offloading(plan))
    if plan.untraced:
        messages.append(f"the activations are a cautious estimate: {plan.untraced}")

    if plan.peak_bytes > plan.free:
        messages.append(WarningText(_describe_shortfall(plan)))
    elif _is_fragmentation_a_risk(plan):
        fragmented_peak = format_bytes(plan.fragmented_peak_bytes)
        messages.append(
            f"memory is tight: fragmentation in glibc's allocator can raise the peak to {fragmented_peak}; "
            "to avoid it, install tcmalloc and set LD_PRELOAD=libtcmalloc_minimal.so.4"
        )
    return messages


def describe_peak(plan: Plan) -> str:
    device = f"a {format_bytes(plan.size)} GPU" if plan.elsewhere else plan.device
    qualifier = "at most" if is_upper_bound(plan) else "about"
    return f"{qualifier} {format_bytes(plan.peak_bytes)} at the peak, {format_bytes(plan.free)} free on {device}"


def _describe_offloading(plan: Plan) -> str:
    line = f"offloaded activations take {format_bytes(plan.offloaded_bytes)} of host memory"
    if plan.host_free is None or plan.offloaded_bytes <= plan.host_free:
        return line
    return WarningText(f"warning: {line}, but only {format_bytes(plan.host_free)} is free; lower data.max_length")


def _describe_shortfall(plan: Plan) -> str:
    part, num_bytes, advice = largest_part(plan)
    if plan.min_peak_bytes > plan.free:
        need = f"{format_bytes(plan.min_peak_bytes - plan.free)} more than is free, even without a batch"
    else:
        need = f"{format_bytes(plan.peak_bytes - plan.free)} more than is free"
    warning = f"warning: this run will not fit: it needs {need}. The largest part is {part} ({format_bytes(num_bytes)})"
    if plan.trials:
        return f"{warning}; {_describe_outcome(plan)}"
    return f"{warning}; {advice}"


def is_upper_bound(plan: Plan) -> bool:
    return plan.step is not None and not plan.of_records


def _is_fragmentation_a_risk(plan: Plan) -> bool:
    """Return whether fragmentation could exhaust the free memory, or is large and could come close to doing so."""
    if plan.fragmented_peak_bytes > plan.free:
        return True
    is_near_limit = plan.fragmented_peak_bytes > MAX_MEMORY_FRACTION * plan.free
    fragmentation = plan.fragmented_peak_bytes - plan.peak_bytes
    return is_near_limit and fragmentation > MIN_REPORTED_FRAGMENTATION


def largest_part(plan: Plan) -> tuple[str, int, str]:
    """Return the name of the largest part of the peak memory, its size in bytes, and advice on reducing it."""
    totals = total(plan.parts)
    step = plan.step
    decoding = plan.decoding
    rollouts = 0 if plan.device == "cuda" else plan.rollouts  # They are kept in the memory of the host.
    parts: dict[str, tuple[int, str]] = {
        "the weights": (totals["weights"], "set model.adapter=lora and model.quantize=4bit, or use a smaller model"),
        "the optimizer state": (totals["optimizer"], "set model.adapter=lora, or optim.name=adamw-8bit"),
        "the rollouts": (rollouts, f"lower {plan.algorithm}.rollout_size"),
        "the other models": (
            sum(size for name, size in plan.others.items() if name != VLLM),
            "use smaller models, or a reward model trained with model.adapter on the same base model",
        ),
        "vLLM's copy of the model": (plan.others.get(VLLM, 0) + plan.awake_vllm, f"set {plan.algorithm}.engine=native"),
        "the gathered weights": (plan.gathered, "set model.adapter=lora, which keeps one copy of them in 16 bits"),
    }

    batches: dict[str, tuple[int, str]] = {}
    if decoding is not None and plan.static_bytes + plan.gathered + decoding.bytes >= plan.peak_bytes:
        advice = f"lower {decoding.setting} ({decoding.rows:,})"
        batches["the KV cache"] = decoding.cache, advice
        batches["the prompt prefill"] = decoding.prompts, advice
    elif step is not None:
        parts["the gradients"] = totals["gradients"], "set model.adapter=lora"
        advice = "lower train.micro_batch_tokens" if step.texts > 1 else "lower data.max_length"
        if not plan.checkpointing:
            advice = f"set model.gradient_checkpointing=true, or {advice}"
        batches["the activations"] = step.bytes, advice

    if plan.min_peak_bytes <= plan.free:  # Otherwise, no smaller batch can make this run fit.
        parts |= batches

    name = max(parts, key=lambda name: parts[name][0])
    return name, *parts[name]


def forecast(
    recipe: Recipe,
    algorithm: Algorithm[Any],
    build_models: BuildModels,
    paths: FastPaths,
    *,
    renderer: Renderer,
    records: Sequence[Any],
    **plan_kwargs: Any,
) -> tuple[list[str], Plan | None]:
    """Return the summary for the start of a run on ``records``, and the plan if one can be made."""
    try:
        texts = tokenize_sample(renderer, records, algorithm.inputs(recipe.settings).sampling)
        plan = plan_run(recipe, algorithm, build_models, texts=texts, **plan_kwargs)
    except Exception as error:  # Models can fail in many ways on the meta device, and that must not stop the run.
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        paths.disable("memory_trace", reason, quiet=True)
        return [f"memory could not be estimated: {reason}"], None

    if plan.untraced:
        paths.disable("memory_trace", plan.untraced, quiet=True)
    paths.enable("memory_trace")
    return summary(plan), plan


def build_sections(plan: Plan) -> Iterator[TextSection]:
    """Yield the details of a plan, which `fairlead inspect --verbose` prints."""
    yield TextSection("Model", summary(plan))
    if plan.trials:
        yield _describe_trials(plan)
    yield TextSection(
        "Modules",
        head=("module", "shape", "parameters", "trainable", "size"),
        table=[_format_module(branches, node) for branches, node in iter_tree_lines(plan.modules)],
    )
    yield _describe_roles(plan)
    yield _describe_working_memory(plan)
    if plan.parts[0].parameters >= RULE_OF_THUMB_MIN_PARAMETERS:
        yield _describe_rule_of_thumb(plan.parts[0].parameters)


def format_bytes(number: int) -> str:
    """Format a number of bytes with three significant digits, such as "4.35 GB"."""
    rounded = float(f"{number:.3g}")
    for unit, name in ((10**9, "GB"), (10**6, "MB"), (10**3, "kB")):
        if rounded >= 1000 * unit:  # The format ".3g" would switch to scientific notation.
            return f"{number / unit:,.0f} {name}"
        if rounded >= unit:
            return f"{rounded / unit:.3g} {name}"
    return f"{number} B"


def _describe_outcome(plan: Plan) -> str:
    last = plan.trials[-1]
    if not last.fits:
        return "no setting makes it fit, so use a smaller model"
    return f"it needs {format_bytes(last.worst)} with {' '.join(trial.setting for trial in plan.trials)}"


def _describe_trials(plan: Plan) -> TextSection:
    rows = [
        ("unchanged", format_bytes(plan.peak_bytes)),
        *((f"+ {trial.setting}", format_bytes(trial.worst)) for trial in plan.trials),
    ]
    return TextSection(f"Settings tried to fit in {format_bytes(plan.free)}", (), ("", "peak memory"), rows)


def _format_module(branches: str, node: Node) -> tuple[str, ...]:
    kind = "" if node.shapes else f" ({node.kind})"
    shape = "counted above" if node.tied else ", ".join(node.shapes)
    trained = f"{node.trainable:,}" if node.trainable else ""
    return branches + node.name + kind, shape, f"{node.parameters:,}", trained, format_bytes(node.bytes)


def _describe_roles(plan: Plan) -> TextSection:
    fields = sorted({field for part in plan.parts for field in part.states})
    rows: list[tuple[str, ...]] = []
    for part in plan.parts:
        state_sizes = [part.states.get(field, 0) for field in fields]
        sizes = [format_bytes(size) for size in (part.weights, part.gradients, *state_sizes)]
        rows.append((part.role, f"{part.parameters:,}", *sizes))

    blank = [""] * (1 + len(fields))  # The remaining rows have no gradients and no optimizer state.
    for name, num_bytes in plan.others.items():
        rows.append((f"other model: {name}", "", format_bytes(num_bytes), *blank))
    if plan.gathered:
        rows.append(("gathered for sampling and evaluation", "", format_bytes(plan.gathered), *blank))
    if plan.buffers:
        rows.append(("buffers", "", format_bytes(plan.buffers), *blank))
    return TextSection("Memory by role (exact)", (), ("role", "parameters", "weights", "gradients", *fields), rows)


def _describe_working_memory(plan: Plan) -> TextSection:
    rows: list[tuple[str, str, str]] = []
    gradients = total(plan.parts)["gradients"]
    totals: list[str] = []

    step = plan.step
    if step:
        peaks = step.peaks
        per_token = peaks.kept / step.tokens / plan.layers
        checkpointing = ", with checkpointing" if plan.checkpointing else ""
        rows += [
            ("activations", format_bytes(peaks.kept), f"{per_token:,.0f} bytes per token per layer{checkpointing}"),
            ("log-probabilities", format_bytes(peaks.head), "logits are computed in chunks; the first chunks are kept"),
            ("temporaries", format_bytes(peaks.temporaries), "during the backward pass"),
        ]
        if peaks.offloaded:
            rows.append(("offloaded activations", format_bytes(peaks.offloaded), "in pinned host memory"))
        if step.copies:
            rows.append(("autocast copies", format_bytes(step.copies), "copies of the weights in the autocast dtype"))

        if is_upper_bound(plan):
            totals.append("upper bound: assumes that records of data.max_length fill train.micro_batch_tokens")
        working = step.bytes + (plan.decoding.kept_copies if plan.decoding else 0)
        totals.append(
            f"training on {step.tokens:,} tokens in {step.rows:,} row{'s' if step.rows > 1 else ''}: "
            f"{format_bytes(plan.static_bytes)} static + {format_bytes(gradients)} gradients + "
            f"{format_bytes(working)} working = "
            f"{format_bytes(plan.static_bytes + gradients + working)}"
        )

    decoding = plan.decoding
    if decoding:
        rows += [
            ("KV cache", format_bytes(decoding.cache), f"exact: {decoding.rows:,} rows of {decoding.length:,} tokens"),
            ("prefill", format_bytes(decoding.prompts), "processing the prompts before the first new token"),
        ]
        if decoding.copies:
            rows.append(("packed weights", format_bytes(decoding.copies), "copies for fast decoding of small batches"))

        working = decoding.bytes + plan.gathered
        totals += [
            f"decoding: {format_bytes(plan.static_bytes)} static + {format_bytes(working)} working = "
            f"{format_bytes(plan.static_bytes + working)}",
            f"evaluate and chat, with one prompt of this length at a time: {format_bytes(plan.inference)}",
        ]

    if plan.awake_vllm:
        working = plan.awake_vllm + plan.gathered
        rows.append(("vLLM", format_bytes(plan.awake_vllm), "its weights and cache; it sleeps during training steps"))
        totals.append(
            f"sampling with vLLM: {format_bytes(plan.static_bytes)} static + {format_bytes(working)} working = "
            f"{format_bytes(plan.static_bytes + working)}"
        )

    if plan.rollouts:
        rows.append(("rollouts", format_bytes(plan.rollouts), "exact: one round, in CPU memory"))
    return TextSection("Working memory", totals, ("", "size", ""), rows)


def _describe_rule_of_thumb(parameters: int) -> TextSection:
    billions = nominal_billions(parameters)
    return TextSection(
        "Rule of thumb for full fine-tuning",
        [
            f"16-bit weights and two fp32 Adam states: (2 + 8) bytes x {billions:g} billion parameters = "
            f"{10 * billions:g} GB",
            f"for exactly {parameters:,} parameters: {format_bytes(10 * parameters)}, "
            f"or {format_bytes(12 * parameters)} with 16-bit gradients",
        ],
    )


def nominal_billions(parameters: int) -> float:
    """Return a model's nominal size in billions of parameters: 6.74 billion is 7B, and 1.32 billion is 1.3B."""
    billions = parameters / 1e9
    return round(billions) if billions >= 3 else round(billions, 1)
