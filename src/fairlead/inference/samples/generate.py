"""`fairlead generate`: samples responses from a run or any causal language model, optionally keeping the best of N."""

from __future__ import annotations

import gc
import hashlib
import json
import math
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import Field, model_validator

from fairlead.config import Recipe
from fairlead.data.reading.agent_rows import load_agent_rows
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import write_jsonl
from fairlead.errors import ConfigError
from fairlead.evaluation.alike import choose_prompting
from fairlead.evaluation.data import restore_prompts
from fairlead.evaluation.opening import open_model
from fairlead.evaluation.prompting import READING, RENDERING, Prompting, is_setting
from fairlead.evaluation.reading import choose_reading
from fairlead.evaluation.responses import EvaluatedRun
from fairlead.images.locations import use_image_settings
from fairlead.inference.samples.settings import Settings, parse_command_settings, require_jsonl
from fairlead.models.architecture import get_max_positions
from fairlead.models.loading.fingerprint import fingerprint_model
from fairlead.models.loading.folders import read_base_config, resolve_folder
from fairlead.models.loading.inference import read_run_settings
from fairlead.models.loading.load import load_recipe_tokenizer
from fairlead.models.loading.saved_model import SavedModel
from fairlead.rollout.engines import open_sampler, require_engine
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.episodes.sampler import EpisodeSampler
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.policy import load_policy, require_policy
from fairlead.rollout.reply_cache import keep_replies_until_done
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rewards.settings import RewardSource
from fairlead.rollout.rows import build_prompt_rows, build_sample_rows, build_scored_rows, select_round_prompts
from fairlead.rollout.select import mask_top_k
from fairlead.rollout.settings import EpisodeSettings, GenerationSettings
from fairlead.rollout.store import RolloutStore, choose_chunk_size
from fairlead.run.arguments import read_settings
from fairlead.run.inputs.data_length import fit_all_prompts
from fairlead.run.inputs.images import refuse_unsupported
from fairlead.run.inputs.preflight import require_packages
from fairlead.run.loading.build import build_renderer
from fairlead.run.loading.compilation import compile_for_sampling
from fairlead.types import Prompt, Rollout
from fairlead.utils import messages
from fairlead.utils.devices import pick_device

OTHERS = (
    "seed",
    "threads",
    *(f"data.{name}" for name in (*READING, *RENDERING, "limit", "max_length", "max_prompt_length")),
    *(f"model.{name}" for name in ("device", "dtype", "tokenizer", "quantize", "adapter", "attention", "kernels")),
)
"""The recipe settings that apply to this command."""
PROGRESS_INTERVAL = 10.0
"""Seconds between progress messages."""


class GenerateSettings(EpisodeSettings, GenerationSettings):
    rollout_size: Annotated[int, Field(ge=1)] | Literal["all"] | None = None
    """Use the prompts of one round of an online algorithm, in its shuffled order: this many, or all. The default is
    all prompts in their original order.
    """
    round: int = Field(default=0, ge=0)
    """The round to reproduce. It determines the prompts and the random stream."""
    reward: RewardSource | None = None
    """With best_of, the reward that selects the best response. It takes the same forms as in the online algorithms."""
    best_of: int | None = Field(default=None, ge=1)
    """Sample this many responses per prompt and write the best, with the mean score of all."""

    @model_validator(mode="before")
    @classmethod
    def _convert_greedy(cls, values: Any) -> Any:
        """A temperature of 0 means greedy decoding."""
        is_greedy = isinstance(values, Mapping) and values.get("temperature") == 0
        return {**values, "temperature": 1.0, "top_k": 1} if is_greedy else values

    @model_validator(mode="after")
    def _check_best_of(self) -> GenerateSettings:
        if (self.best_of is None) != (self.reward is None):
            raise ValueError("best_of and reward must be set together; the reward picks the best response")
        if self.best_of is not None and self.num_samples > 1:
            raise ValueError(
                f"best_of={self.best_of} writes one response per prompt, so remove num_samples={self.num_samples}"
            )
        return self


def generate(
    model: str | Path,
    prompts: str | Path,
    settings: Settings = (),
    *,
    out: str | Path,
    prompts_out: str | Path | None = None,
    say: Callable[[str], None] = messages.log,
    objects: Mapping[str, Any] = {},
) -> dict[str, Any]:
    """Sample responses and write one row per response to ``out``, in the format of `fairlead.rollout.rows`.

    A response depends only on the seed, the round, its prompt's position and its sample index. ``out`` is written
    atomically. Until then, finished chunks are saved next to it, so that the same command resumes.

    Args:
        model: a run, a folder or a Hub ID.
        prompts: a file, a prepared folder or a Hub ID.
        settings: the fields of `GenerateSettings` and the keys in `OTHERS`. They override those of the run.
        prompts_out: a file to which the sampled prompts are also written.
        objects: functions and classes that replace the settings `tools`, `environment_factory` and `agent`.

    Returns:
        The prompt counts and, with a reward, the mean scores of the ``best`` responses and of ``all``.
    """
    out = Path(out)
    require_jsonl(out)
    overrides = read_settings(settings)
    require_engine(overrides.get("engine", "native"))

    run = open_model(model, tokenizer_path=overrides.get("model.tokenizer"))
    given = {key: value for key, value in overrides.items() if is_setting(key)}
    run = replace(run, prompting=run.prompting.override(given))
    prompting = choose_prompting([run], say)
    recipe = _build_recipe(str(model), run, prompting, overrides)
    require_packages(recipe)
    options: GenerateSettings = recipe.settings
    if recipe.threads is not None:
        torch.set_num_threads(recipe.threads)
    toolbox = prompting.create_toolbox(objects)
    if toolbox is not None and toolbox.agent is not None:
        records, counts = load_agent_rows(str(prompts), limit=recipe.data.limit)
    else:
        reading = choose_reading([prompting], str(prompts), Prompt)
        with use_image_settings(reading.image_folder, reading.skip_broken_images):
            records, counts = load_records(str(prompts), Prompt, limit=recipe.data.limit, **reading.reading_options)
        records = records if "data.template" in overrides else restore_prompts(records, [run])
    num_samples = options.best_of or options.num_samples
    if counts.first_image:
        refuse_unsupported(recipe, has_tools=toolbox is not None)
    rollouts, renderer, dropped = _sample(recipe, run.saved, records, num_samples, out, say, toolbox)
    gc.collect()  # Modules form reference cycles, so the policy would otherwise stay loaded with the reward.
    rows = build_sample_rows(rollouts, num_samples, renderer)
    scores = {}
    if options.reward is not None:
        with keep_replies_until_done(out) as cache:
            device = pick_device(recipe.model.device)
            rewards = open_reward(options.reward, renderer, device=device, judge_cache=cache)(rollouts)
        rows = list(build_scored_rows(rows, rollouts, rewards, [None] * len(rollouts)))
        by_prompt = torch.tensor(rewards.values, dtype=torch.float64).view(-1, num_samples)
        means = [mean for mean in by_prompt.mean(1).tolist() for _ in range(num_samples)]
        ranked = by_prompt.clone()
        ranked.view(-1)[list(rewards.missing)] = -torch.inf  # A placeholder must not win a tie against a real score.
        kept = mask_top_k(ranked, 1).flatten().tolist()
        rows = [{**row, "mean_score": mean} for row, mean, is_kept in zip(rows, means, kept, strict=True) if is_kept]
        scores = {"scores": {"best": float(by_prompt.max(1).values.mean()), "all": float(by_prompt.mean())}}
    if prompts_out is not None:
        write_jsonl(prompts_out, build_prompt_rows([rollout.prompt for rollout in rollouts[::num_samples]]))
    write_jsonl(out, rows)
    for chunks in out.parent.glob(f".{out.name}.*"):
        shutil.rmtree(chunks, ignore_errors=True)
    return {
        "model": str(model),
        "prompts": str(prompts),
        "out": str(out),
        "read": counts.read,
        "sampled": len(rollouts) // num_samples,
        "dropped": {**counts.dropped, **dropped},
        "rows": len(rows),
        "length": sum(len(rollout.response_ids) for rollout in rollouts) / len(rollouts),
        "finished": sum(rollout.finished for rollout in rollouts) / len(rollouts),
        **scores,
    }


def describe(result: Mapping[str, Any]) -> str:
    """Return a one-line summary of the result of `generate`."""
    dropped = "; ".join(f"{count:,} {reason}" for reason, count in result["dropped"].items())
    scores = result.get("scores")
    score_summary = f"; mean score: {scores['best']:.3g} best, {scores['all']:.3g} overall" if scores else ""
    return (
        f"{result['rows']:,} responses to {result['sampled']:,} of {result['read']:,} prompts; dropped: "
        f"{dropped or 'none'}; mean length {result['length']:.1f} tokens, "
        f"{result['finished']:.0%} finished{score_summary}"
    )


def _build_recipe(model: str, run: EvaluatedRun, prompting: Prompting, overrides: Mapping[str, Any]) -> Recipe:
    """Apply the user's settings on top of the run's. Its system prompt and template are in its tokenizer."""
    data: dict[str, Any] = {"truncate_prompts": prompting.data.truncate_prompts}
    if run.saved.tools:
        data["chat_template_kwargs"] = {"tools": list(run.saved.tools)}
    if (Path(model) / "recipe.yaml").is_file():
        data["max_length"] = run.find_length_limit(prompting.max_new_tokens)
        data["max_prompt_length"] = run.recipe.data.max_prompt_length

    start = {
        "model": read_run_settings(model, pick_device("auto")).model_dump(mode="json", exclude_unset=True),
        "data": data,
        "generate": prompting.responses.model_dump(mode="json"),
    }
    return parse_command_settings("generate", overrides, GenerateSettings, OTHERS, start)


def _sample(
    recipe: Recipe,
    saved: SavedModel,
    records: Sequence[Prompt],
    num_samples: int,
    out: Path,
    say: Callable[[str], None],
    toolbox: Toolbox | None,
) -> tuple[list[Rollout], Renderer, dict[str, int]]:
    """Return ``num_samples`` rollouts for each prompt that fits, the renderer, and the dropped prompts by reason."""
    options = recipe.settings
    path = str(recipe.model.path)
    require_policy(path)
    tokenizer, template = load_recipe_tokenizer(recipe.model, (), "policy", saved)
    if "max_length" not in recipe.data.model_fields_set:
        context = get_max_positions(read_base_config(path))
        has_agent = toolbox is not None and toolbox.agent is not None
        recipe = fit_all_prompts(recipe, tokenizer, template, records, context, has_agent=has_agent)
    renderer = build_renderer(recipe, tokenizer, template).stopping_at(saved.configured_ends)
    fitting, lengths = renderer.prompts(records)
    prompts = [prompt for prompt, _ in fitting]
    if options.rollout_size is not None:
        size = len(prompts) if options.rollout_size == "all" else options.rollout_size
        if size > len(prompts):
            say(f"rollout_size={size} exceeds the {len(prompts)} prompts, so each round uses all of them")
        size = min(size, len(prompts))
        prompts = select_round_prompts(prompts, size, options.round, recipe.seed)
    device = pick_device(recipe.model.device)
    models = load_policy(path, device=device, section=recipe.model).models
    limit = get_max_positions(models.causal.config)
    longest = max(len(ids) for _, ids in fitting)
    if limit is not None and longest + options.max_new_tokens > limit:
        room = limit - options.max_new_tokens
        raise ConfigError(
            f"prompts of up to {longest} tokens plus {options.max_new_tokens} new tokens exceed the "
            f"model's {limit} positions",
            hint="lower max_new_tokens" + (f", or set data.max_prompt_length={room}" if room > 0 else ""),
        )
    num_batches = math.ceil(num_samples * len(prompts) / options.generation_batch_size)
    compile_for_sampling(models, recipe.model.compile, num_batches * options.max_new_tokens)
    sampler = open_sampler(
        options.engine,
        models,
        renderer,
        rows=options.generation_batch_size,
        vllm_memory_share=options.vllm_memory_share,
    )
    chunk_size = choose_chunk_size(options, num_samples)
    progress = _Progress(num_samples * len(prompts), say)
    if isinstance(sampler, NativeSampler):
        sampler.on_finished = progress.add
    rollouts = RolloutStore(out.parent / f".{out.name}.{_hash_inputs(recipe, prompts, chunk_size)}").sample(
        sampler if toolbox is None else EpisodeSampler(sampler, toolbox, options.max_turns),
        options.round,
        prompts,
        sampling=options.sampling,
        num_samples=num_samples,
        seed=recipe.seed,
        rows=chunk_size,
        after_chunk=progress,
    )
    return rollouts, renderer, dict(lengths.dropped)


class _Progress:
    """Reports the number of finished samples every `PROGRESS_INTERVAL` seconds."""

    def __init__(self, total: int, say: Callable[[str], None]) -> None:
        self._total = total
        self._say = say
        self._last_report = time.monotonic()
        self._done = 0

    def add(self, rollouts: Sequence[Rollout]) -> None:
        self(self._done + len(rollouts))

    def __call__(self, done: int) -> None:
        self._done = done
        if time.monotonic() - self._last_report > PROGRESS_INTERVAL:
            self._say(f"{done:,} of {self._total:,} samples")
            self._last_report = time.monotonic()


def _hash_inputs(recipe: Recipe, prompts: Sequence[Prompt], chunk_size: int) -> str:
    """Hash everything that the samples depend on, so that chunks saved with other settings are not reused."""
    folder = resolve_folder(str(recipe.model.path))
    content = {
        "fingerprint": fingerprint_model(str(recipe.model.path)),
        "model": recipe.model.model_dump(mode="json", exclude={"path"} if folder else set()),
        "settings": recipe.settings.model_dump(mode="json", exclude={"reward"}),
        "data": recipe.data.model_dump(mode="json"),
        "seed": recipe.seed,
        "chunk_size": chunk_size,
        "prompts": build_prompt_rows(prompts),
    }
    return hashlib.sha256(json.dumps(content, sort_keys=True, default=str).encode()).hexdigest()[:16]
