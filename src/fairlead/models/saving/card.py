"""Writes the model card (README.md) from the files of a run and a merge. The card contains no local paths."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import yaml

from fairlead.config.files import parse_yaml
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.wording import format_for_card
from fairlead.results.tracking.upgrade import rename_settings
from fairlead.utils.credentials import find_credentials, hide_credentials, mask_urls

README = "README.md"
_MAX_STAGES = 20
_GENERAL_SECTIONS = ("algorithm", "run", "model", "data", "tracking", "seed", "threads")
_SETTINGS = (
    "optim.name",
    "optim.learning_rate",
    "optim.kl_budget",
    "optim.schedule",
    "train.epochs",
    "train.steps",
    "train.batch_size",
    "data.template",
    "data.max_length",
)
"""The general settings to list."""
_CHOICES = (
    *("adaptive_kl", "collect", "combine", "divergence", "drop_responses", "engine", "head_init"),
    *("importance_sampling_level", "kl_estimator", "length", "loss", "loss_agg_mode", "measure", "pace", "pairs"),
    *("policy_loss", "reference", "reward_scaling", "rollout_size", "scale", "weighting"),
)
"""Of an algorithm's settings, a card lists the numbers, the switches and these. Others can hold a key or a rubric."""


def write_card(
    folder: Path, run: Path | None, *, merged: Mapping[str, Any] | None = None, verdict: Verdict | None = None
) -> None:
    """Write README.md in ``folder``.

    It uses whichever of recipe.yaml, manifest.json, summary.json and evaluation/metrics.json exist in ``run``.
    ``merged`` is the content of merge.json, if the model was merged. ``verdict`` replaces that of summary.json.
    """
    recipe = rename_settings(_read(run, "recipe.yaml"))
    manifest = _read(run, "manifest.json")
    evaluation = _read(run, "evaluation/metrics.json")
    summary = _read(run, "summary.json")
    verdict = verdict or Verdict.from_summary(summary)
    base = _find_base(folder, recipe, merged)
    datasets = list(_describe_data(recipe, manifest))
    title = run.resolve().name if run is not None else folder.name.removeprefix(".").removesuffix(".partial")
    parts = [
        _format_front_matter(folder, recipe, base),
        f"# {title}\n",
        _describe_origin(_list_stages(recipe, base), base),
        _format_section("Verdict", format_for_card(verdict.as_dict()) if verdict.result else []),
        _describe_scoring(folder) if _is_reward_model(folder) else _describe_chat(folder),
        _MERGE_ADVICE if (folder / "adapter_config.json").is_file() else "",
        _format_section("Data", [line for line, _ in datasets]),
        _format_section("Method", _describe_method(recipe, manifest)),
        _format_section("Results", _tabulate_results(evaluation, summary)),
        _format_section("Merge", _describe_merge(merged)),
        _format_section("Licence", _describe_licence(base, [licence for _, licence in datasets])),
        _format_section("Software versions", _describe_versions({**manifest, **(merged or {})})),
    ]

    # The verdict may quote an error of the reward, or suggest a command with its settings.
    text = hide_credentials("\n".join(part for part in parts if part), find_credentials(recipe))
    (folder / README).write_text(text, "utf-8")


def _read(run: Path | None, name: str) -> dict[str, Any]:
    """Return the contents of a JSON or YAML file in the run, or an empty dictionary if it is missing."""
    path = None if run is None else run / name
    if path is None or not path.is_file():
        return {}
    text = path.read_text("utf-8")
    content: Any = json.loads(text) if name.endswith(".json") else parse_yaml(text, str(path))
    return cast(dict[str, Any], content) if isinstance(content, dict) else {}


def _shorten_path(path: str) -> str:
    """Return a Hub ID unchanged, and shorten a local path to its last meaningful component."""
    path = mask_urls(path)
    names = [name for name in Path(path).parts if name not in ("/", ".", "..")]
    is_path = path.startswith((".", "/", "~")) or Path(path).exists() or len(names) != 2
    if not is_path:
        return path
    return names[-2] if len(names) > 1 and names[-1] == "model" else names[-1]


def _find_base(folder: Path, recipe: Mapping[str, Any], merged: Mapping[str, Any] | None) -> str | None:
    """Return the model that training started from, or that the adapters were merged into."""
    if merged is not None and merged["adapters"]:
        return merged["base"]["path"]
    adapter = _read(folder, "adapter_config.json")
    return adapter.get("base_model_name_or_path") or (recipe.get("model") or {}).get("path")


def _is_reward_model(folder: Path) -> bool:
    names = _read(folder, "config.json").get("architectures") or ()
    is_adapter = _read(folder, "adapter_config.json").get("task_type") == "SEQ_CLS"
    return is_adapter or any(name.endswith("ForSequenceClassification") for name in names)


def _describe_scoring(folder: Path) -> str:
    """Return the usage example of a reward model. An adapter has no config.json, so its example passes the settings."""
    names = (_read(folder, "fairlead.json").get("heads") or {"names": ["reward"]})["names"]
    settings = f', num_labels={len(names)}, pad_token_id=tokenizer.pad_token_id, problem_type="regression"'
    text = _SCORE_EXAMPLE.format(settings if (folder / "adapter_config.json").is_file() else "")
    meta = _read(folder, "fairlead.json")
    if meta.get("template") == "pair":
        return text[: text.index("conversation =")] + _SCORE_PAIR
    return text if meta.get("auto_class", True) else _NO_CLASSIFIER


def _describe_chat(folder: Path) -> str:
    return _CHAT_EXAMPLE.replace(
        "AutoModelForCausalLM", _read(folder, "fairlead.json").get("auto_class") or "AutoModelForCausalLM"
    )


_MERGE_ADVICE = """This folder has only an adapter, which needs its base model. For a model that loads by itself on
another machine, run `fairlead merge FOLDER --out MERGED`.
"""
_CHAT_EXAMPLE = """## Use

```python
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline

folder = "."  # the folder that contains this file
model, tokenizer = AutoModelForCausalLM.from_pretrained(folder), AutoTokenizer.from_pretrained(folder)
chat = pipeline("text-generation", model, tokenizer=tokenizer)
conversation = [{"role": "user", "content": "Name a fruit."}]
print(chat(conversation, max_new_tokens=64)[0]["generated_text"][-1]["content"])
```
"""
_SCORE_PAIR = """scores = model(**tokenizer("Name a fruit.", "Cherry.", truncation=True, return_tensors="pt")).logits
```
"""
_NO_CLASSIFIER = """## Use

transformers has no sequence classifier for this family. Use `fairlead score`, or load the merged model with `AutoModel`
and multiply the last token's hidden state by the tensor `score.weight`.
"""
_SCORE_EXAMPLE = """## Use

```python
from transformers import AutoModelForSequenceClassification, AutoTokenizer

folder = "."  # the folder that contains this file
tokenizer = AutoTokenizer.from_pretrained(folder)
model = AutoModelForSequenceClassification.from_pretrained(folder{})
conversation = [{{"role": "user", "content": "Name a fruit."}}, {{"role": "assistant", "content": "Cherry."}}]
text = tokenizer.apply_chat_template(conversation, tokenize=False)
scores = model(**tokenizer(text, return_tensors="pt")).logits
```
"""


def _format_front_matter(folder: Path, recipe: Mapping[str, Any], base: str | None) -> str:
    is_adapter = (folder / "adapter_config.json").is_file()
    fields: dict[str, Any] = {
        "library_name": "peft" if is_adapter else "transformers",
        "pipeline_tag": "text-classification" if _is_reward_model(folder) else "text-generation",
        "tags": ["fairlead", *([recipe["algorithm"]] if recipe else [])],
    }
    if base is not None and _shorten_path(base) == base:
        fields["base_model"] = base
    return f"---\n{yaml.safe_dump(fields, sort_keys=False)}---\n"


def _list_stages(recipe: Mapping[str, Any], base: str | None) -> list[str]:
    """Return the algorithms of the runs that led from the base model to this one, in order."""
    stages: list[str] = []
    while recipe and len(stages) < _MAX_STAGES:
        stages.insert(0, recipe["algorithm"])
        path = Path((recipe.get("model") or {}).get("path") or "")
        is_base = base is None or Path(base) in (path, path / "model")
        candidates = [] if is_base else [path, path.parent]
        recipe = next(filter(None, (_read(folder, "recipe.yaml") for folder in candidates)), {})
    return stages


def _describe_origin(stages: Sequence[str], base: str | None) -> str:
    if not stages:
        return f"This model is based on {_shorten_path(base)}.\n" if base else ""
    origin = _shorten_path(base) if base else "random weights"
    return f"This model was trained from {origin} with {', then '.join(stages)}.\n"


def _describe_data(recipe: Mapping[str, Any], manifest: Mapping[str, Any]) -> Iterable[tuple[str, str | None]]:
    """Yield a line for each data source and split, with the licence from its prepared folder if there is one."""
    paths = (recipe.get("data") or {}).get("path") or []
    inputs = manifest.get("inputs") or {}
    for path in [paths] if isinstance(paths, str) else paths:
        prepared = _read(Path(path), "manifest.json")
        record = next((i for i in inputs.values() if i["path"] == path), {})
        details = [
            prepared.get("kind"),
            prepared.get("source"),
            f"licence: {prepared['licence']}" if prepared.get("licence") else "licence not stated",
            "research only" if prepared.get("research_only") else None,
            *(f"{name} {record[name]}" for name in ("revision", "sha256") if record.get(name)),
        ]
        yield f"{_shorten_path(path)}: {', '.join(detail for detail in details if detail)}", prepared.get("licence")
    for split, rows in (manifest.get("data") or {}).items():
        dropped = sum(rows["dropped"].values())
        yield f"{split}: {rows['read']:,} records read, {dropped:,} dropped, {rows['cut']:,} truncated", None


def _describe_method(recipe: Mapping[str, Any], manifest: Mapping[str, Any]) -> list[str]:
    if not recipe:
        return []
    model = recipe.get("model") or {}
    mode = "full fine-tuning"
    if model.get("adapter"):
        mode = f"adapters ({_format_settings(model['adapter'])})"
    if model.get("quantize"):
        mode += f" on a quantised base ({_format_settings(model['quantize'])})"
    lines = [f"{recipe['algorithm']}, {mode}, seed {recipe.get('seed', 0)}", *manifest.get("objective", ())]
    if counts := manifest.get("parameters"):
        lines.append(f"{counts['trainable']:,} of {counts['total']:,} parameters trained")
    settings: dict[str, Any] = {}
    for key in _SETTINGS:
        section, _, name = key.partition(".")
        value = (recipe.get(section) or {}).get(name)
        settings[key] = _shorten_path(value) if isinstance(value, str) and "/" in value else value
    if settings["train.steps"]:
        del settings["train.epochs"]  # train.steps overrides it.
    algorithm_section = next((name for name in recipe if name not in (*_GENERAL_SECTIONS, "optim", "train")), None)
    for name, value in (recipe.get(algorithm_section or "") or {}).items():
        if isinstance(value, int | float) or name in _CHOICES:
            settings[f"{algorithm_section}.{name}"] = value
        elif name in ("reward", "teacher") and value:
            settings[f"{algorithm_section}.{name}"] = _name_source(value)
    settings.pop(f"{algorithm_section}.vllm_server_timeout", None)
    lines += [f"`{key}: {_format_value(value)}`" for key, value in settings.items() if value not in (None, {}, [])]
    if any("(kl_steering)" in line for line in manifest.get("objective", ())):
        lines.append("The learning rate is the initial one, which steering has changed during the run.")
    return lines


def _name_source(source: Any) -> str:
    """Name a reward or a teacher without its address, its arguments or its rubric."""
    if isinstance(source, list):
        return " + ".join(map(_name_source, source))
    if isinstance(source, Mapping):
        if source.get("judge"):
            return "an LLM judge"
        name = _name_source(next(filter(None, map(source.get, ("path", "run", "function", "rule", "url"))), ""))
        return name if source.get("weight", 1) == 1 else f"{source['weight']:g} * {name}"
    return "a server" if "://" in source else _shorten_path(source)


def _format_value(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _format_settings(settings: Mapping[str, Any]) -> str:
    return ", ".join(
        f"{name} {_format_value(value)}" for name, value in settings.items() if value not in (None, [], {})
    )


def _tabulate_results(evaluation: Mapping[str, Any], summary: Mapping[str, Any]) -> list[str]:
    """Return a table of the evaluation results or, if there are none, of a finished run's last held-out metrics."""
    trained: Mapping[str, Any] = summary.get("metrics") or {} if summary.get("status") == "finished" else {}
    metrics = evaluation.get("metrics") or {name: m for name, m in trained.items() if name.startswith("eval/")}
    measured = {name: metric for name, metric in metrics.items() if metric and metric.get("mean") is not None}
    rows: list[str] = []
    for name, metric in measured.items():
        has_interval = metric.get("low") is not None
        interval = f"{metric['low']:.3g} to {metric['high']:.3g}" if has_interval else ""
        rows.append(f"| {name} | {metric['mean']:.3g} | {interval} | {metric['n'] if has_interval else ''} |")
    return ["| metric | mean | 95 % interval | n |", "|---|---|---|---|", *rows] if rows else []


def _describe_merge(merged: Mapping[str, Any] | None) -> list[str]:
    if merged is None or not merged["adapters"]:
        return []
    check = merged["verification"]
    lines = [
        f"{len(merged['adapters'])} adapter{'s' if len(merged['adapters']) > 1 else ''} merged, "
        f"written in {merged['dtype']}",
        f"the merged model was compared with its adapters on {check['number']:,} {check['quantity']}: largest "
        f"difference {check['largest']:.2g}, mean {check['mean']:.2g}, bound {check['bound']:g}",
    ]
    if merged["quantised"]:
        weights = "dequantised" if merged["into"] == "quantised" else "original"
        lines.append(
            f"the base model was quantised in training ({_format_settings(merged['quantised'])}); "
            f"the adapters were merged into its {weights} weights"
        )
    for other in ("original", "quantised"):
        if gap := check.get(f"against_{other}"):
            lines.append(
                f"compared with the adapters on the {other} base: largest difference {gap['largest']:.2g}, "
                f"mean {gap['mean']:.2g}"
            )
    return lines


def _describe_licence(base: str | None, licences: list[str | None]) -> list[str]:
    stated = sorted({licence for licence in licences if licence})
    return [
        *([f"the licence of {_shorten_path(base)} also applies to this model"] if base else []),
        *([f"the training data is licensed under: {'; '.join(stated)}"] if stated else []),
    ]


def _describe_versions(manifest: Mapping[str, Any]) -> list[str]:
    versions = manifest.get("versions") or {}
    return [", ".join(f"{name} {version}" for name, version in versions.items())] if versions else []


def _format_section(title: str, lines: list[str]) -> str:
    if not lines:
        return ""
    is_table = lines[0].startswith("|")
    return f"## {title}\n\n" + "".join(f"{'' if is_table or line.startswith('- ') else '- '}{line}\n" for line in lines)
