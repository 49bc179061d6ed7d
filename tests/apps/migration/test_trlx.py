"""Tests for `fairlead import trlx`, which must import or report every setting of a configuration.

The expected values come from trlX's documentation, from the March 2023 write-up on OPT-1.3B and from the PyTorch
schedulers.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

from fairlead.apps.cli import main
from fairlead.apps.migration import Imported, import_config
from fairlead.apps.migration.trlx import import_trlx
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import ConfigError
from fairlead.run.settings.resolve import resolve
from fairlead.training.optim import learning_rate_factor

OPT: dict[str, Any] = {
    "train": {
        "seq_length": 128,
        "epochs": 1000,
        "total_steps": 10000,
        "batch_size": 32,
        "checkpoint_interval": 10000,
        "eval_interval": 100,
        "pipeline": "PromptPipeline",
        "trainer": "AcceleratePPOTrainer",
        "save_best": False,
    },
    "model": {
        "model_path": "facebook/opt-1.3b",
        "num_layers_unfrozen": 2,
        "delta_kwargs": {
            "delta_type": "lora",
            "modified_modules": "attention",
            "lora_r": 8,
            "lora_alpha": 16,
            "lora_dropout": 0.05,
        },
    },
    "tokenizer": {"tokenizer_path": "facebook/opt-1.3b", "truncation_side": "right"},
    "optimizer": {"name": "adamw", "kwargs": {"lr": 1e-4, "betas": [0.9, 0.95], "eps": 1e-8, "weight_decay": 1e-6}},
    "scheduler": {"name": "cosine_annealing", "kwargs": {"T_max": 10000, "eta_min": 1e-4}},
    "method": {
        "name": "PPOConfig",
        "num_rollouts": 128,
        "chunk_size": 128,
        "ppo_epochs": 4,
        "init_kl_coef": 0.05,
        "target": 6,
        "horizon": 10000,
        "gamma": 1,
        "lam": 0.95,
        "cliprange": 0.2,
        "cliprange_value": 0.2,
        "vf_coef": 1,
        "scale_reward": "ignored",
        "ref_mean": None,
        "ref_std": None,
        "cliprange_reward": 10,
        "gen_kwargs": {"max_new_tokens": 40, "top_k": 0, "top_p": 1.0, "do_sample": True},
    },
}
"""This is the complete configuration from the write-up."""
Command = Callable[..., tuple[int, str, str]]


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    """Return a function that runs a command in this process and returns its exit code, stdout and stderr."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def call(*arguments: object) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["fairlead", *map(str, arguments)])
        capsys.readouterr()
        with pytest.raises(SystemExit) as end:
            main()
        printed = capsys.readouterr()
        assert isinstance(end.value.code, int)
        return end.value.code, printed.out, printed.err

    return call


def import_with(base: dict[str, Any] = OPT, **settings: Any) -> Imported:
    """Import ``base`` with overrides given as `section__key`. A value of `...` removes the key."""
    config = deepcopy(base)
    for path, value in settings.items():
        *parents, last = path.split("__")
        target = config
        for parent in parents:
            target = target.setdefault(parent, {})
        if value is ...:
            target.pop(last, None)
        else:
            target[last] = value
    return import_trlx(config)


def resolve_imported(imported: Imported) -> ResolvedRecipe:
    return resolve(imported.recipe)


def get_notes(imported: Imported, key: str) -> list[str]:
    """Return the kind and the text of each note about ``key``."""
    return [f"{note.kind}: {note.text}" for note in imported.notes if note.what.split("=")[0] == key]


# --- the write-up's configuration ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_write_up_configuration_gives_the_expected_trainable_parameters(command: Command, tmp_path: Path) -> None:
    source, recipe = tmp_path / "opt.json", tmp_path / "opt.yaml"
    source.write_text(json.dumps(OPT, indent=4))
    code, out, err = command("import", "trlx", source, "--out", recipe)
    assert code == 0, err
    assert f"fairlead train {recipe} --dry-run" in out
    code, shown, err = command("train", recipe, "--dry-run")
    assert (code, err) == (0, "")
    assert "ppo.adaptive_kl.target: 6.0" in shown
    code, out, err = command("inspect", recipe, "model.path=opt-1.3b", "--model-only", "--json")
    assert code == 0, err
    parts = {part["role"]: part["trainable"] for part in json.loads(out)["model"]["parts"]}
    assert parts["policy adapter"] == 262_144
    assert parts["value head"] == 2048 + 1
    assert sum(parts.values()) == 262_144 + 2_049


def test_every_value_of_the_write_up_configuration_is_imported() -> None:
    resolved = resolve_imported(import_with())
    recipe, ppo = resolved.recipe, resolved.recipe.settings
    assert recipe.algorithm == "ppo" and recipe.model.path == "facebook/opt-1.3b"
    adapter = recipe.model.adapter
    assert adapter is not None
    assert (adapter.rank, adapter.alpha, adapter.target_modules, adapter.last_n_layers) == (8, 16, "attention", 2)
    optim = recipe.optim
    assert (optim.name, optim.learning_rate, optim.betas, optim.eps) == ("adamw", 1e-4, (0.9, 0.95), 1e-8)
    assert (optim.weight_decay, optim.schedule) == (1e-6, "constant")
    train = recipe.train
    assert (train.steps, train.batch_size, train.save_every, train.eval_every) == (10000, 32, 10000, 100)
    assert (recipe.data.max_length, recipe.data.template) == (128, "plain")
    assert (ppo.rollout_size, ppo.generation_batch_size, ppo.epochs, ppo.max_new_tokens) == (128, 128, 4, 40)
    assert (ppo.kl_coef, ppo.adaptive_kl.target, ppo.adaptive_kl.horizon) == (0.05, 6, 10000)
    assert (ppo.gamma, ppo.gae_lambda, ppo.clip_range, ppo.value_clip_range, ppo.value_coef) == (1, 0.95, 0.2, 0.2, 1)
    assert (ppo.reward_scaling, ppo.reward_clip, ppo.top_k, ppo.top_p) == ("none", 10, 0, 1)
    assert resolved.warnings == ()


def test_the_recipe_file_annotates_the_origin_of_each_setting_and_parses_to_the_recipe() -> None:
    imported = import_with()
    lines = [line for line in imported.text.splitlines() if not line.startswith("#") and not line.endswith(":")]
    assert all("  # " in line for line in lines)
    assert "    horizon: 10000  # method.horizon" in lines
    assert "  rank: 8  # model.delta_kwargs.lora_r" in [line.removeprefix("  ") for line in lines]
    assert yaml.safe_load(imported.text.replace("1e-0", "1.0e-0")) == imported.recipe


def test_yaml_json_and_dotted_keys_give_the_same_recipe(tmp_path: Path) -> None:
    flat: dict[str, Any] = {}

    def flatten(prefix: str, value: Any) -> None:
        if isinstance(value, dict):
            for key, child in value.items():
                flatten(f"{prefix}.{key}" if prefix else key, child)
        else:
            flat[prefix] = value

    flatten("", OPT)
    (tmp_path / "nested.yml").write_text(yaml.safe_dump(OPT))
    (tmp_path / "flat.json").write_text(json.dumps(flat))
    hparams = {**OPT, "train.batch_size": 64, "method.gen_kwargs.max_new_tokens": 9}
    (tmp_path / "both.json").write_text(json.dumps(hparams))
    expected = import_with().recipe
    assert import_config("trlx", tmp_path / "nested.yml").recipe == expected
    assert import_config("trlx", tmp_path / "flat.json").recipe == expected
    both = import_config("trlx", tmp_path / "both.json").recipe
    assert (both["train"]["batch_size"], both["ppo"]["max_new_tokens"]) == (64, 9)
    assert both["ppo"]["kl_coef"] == 0.05


# --- every setting is imported or reported -------------------------------------------------------------------------

FIELDS: dict[str, Any] = {
    "train.total_steps": 77,
    "train.seq_length": 77,
    "train.epochs": 2,
    "train.batch_size": 7,
    "train.checkpoint_interval": 7,
    "train.eval_interval": 7,
    "train.pipeline": "MyPipeline",
    "train.trainer_kwargs": {"a": 1},
    "train.project_name": "mine",
    "train.run_name": "mine",
    "train.entity_name": "mine",
    "train.group_name": "mine",
    "train.checkpoint_dir": "mine",
    "train.rollout_logging_dir": "mine",
    "train.save_best": True,
    "train.save_optimizer": False,
    "train.resume_from_checkpoint": "mine",
    "train.tracker": "wandb",
    "train.logging_dir": "mine",
    "train.tags": ["mine"],
    "train.seed": 7,
    "train.minibatch_size": 7,
    "model.model_path": "gpt2",
    "model.num_layers_unfrozen": 3,
    "model.model_extra_configs": {"trust_remote_code": True},
    "tokenizer.tokenizer_path": "gpt2",
    "tokenizer.padding_side": "right",
    "tokenizer.truncation_side": "left",
    "tokenizer.tokenizer_extra_configs": {"use_fast": False},
    "optimizer.name": "sgd",
    "optimizer.kwargs": {"lr": 1e-3, "momentum": 0.9},
    "scheduler.kwargs": {"T_max": 77, "eta_min": 1e-5, "last_epoch": 3},
    "method.ppo_epochs": 3,
    "method.num_rollouts": 100,
    "method.chunk_size": 50,
    "method.init_kl_coef": 0.1,
    "method.target": 7,
    "method.horizon": 777,
    "method.gamma": 0.9,
    "method.lam": 0.9,
    "method.cliprange": 0.1,
    "method.cliprange_value": 0.1,
    "method.vf_coef": 0.5,
    "method.scale_reward": "running",
    "method.ref_mean": 0.5,
    "method.ref_std": 2.0,
    "method.cliprange_reward": 3,
    "method.num_value_layers_unfrozen": 2,
    "method.gen_kwargs": {"temperature": 0.7, "min_length": 5, "do_sample": False, "num_beams": 4, "eos_token_id": 2},
    "method.gen_experience_kwargs": {"top_k": 5, "repetition_penalty": 1.2},
}
"""These are all the fields of trlX's PPO configuration (main branch), each with a value that has an effect."""


@pytest.mark.parametrize("key", FIELDS)
def test_every_field_is_imported_or_reported(key: str) -> None:
    config = {**OPT, key: FIELDS[key]}
    imported = import_trlx(config)
    keys = [f"{key}.{name}" for name in FIELDS[key]] if isinstance(FIELDS[key], dict) else [key]
    output = imported.text + "\n".join(map(str, imported.notes))
    assert [dotted_key for dotted_key in keys if dotted_key not in output] == []
    assert [note for note in imported.notes if note.kind == "not known"] == []
    resolve_imported(imported)


def test_unknown_keys_are_reported_and_do_not_stop_the_import(command: Command, tmp_path: Path) -> None:
    source = tmp_path / "config.yml"
    source.write_text(yaml.safe_dump({**OPT, "method.cliprnage": 0.3, "extra": {"a": 1}}))
    code, out, err = command("import", "trlx", source)
    assert code == 0
    assert "unknown: method.cliprnage=0.3: it was ignored" in err.splitlines()
    assert "unknown: extra.a=1: it was ignored" in err.splitlines()
    assert "clip_range: 0.2" in out
    code, out, _ = command("import", "trlx", source, "--json")
    notes = json.loads(out)["notes"]
    assert {"kind": "not known", "what": "extra.a=1", "text": "it was ignored"} in notes


# --- RFT -----------------------------------------------------------------------------------------------------------

RANDOM_WALKS: dict[str, Any] = {
    "train": {
        "seq_length": 10,
        "epochs": 100,
        "total_steps": 1000,
        "batch_size": 100,
        "checkpoint_interval": 1000,
        "eval_interval": 100,
        "pipeline": "PromptPipeline",
        "trainer": "AccelerateRFTTrainer",
    },
    "model": {"model_path": "CarperAI/randomwalks", "num_layers_unfrozen": -1},
    "tokenizer": {"tokenizer_path": "CarperAI/randomwalks", "truncation_side": "right"},
    "optimizer": {"name": "adamw", "kwargs": {"lr": 3e-4, "betas": [0.9, 0.99], "eps": 1e-8, "weight_decay": 0}},
    "scheduler": {"name": "cosine_annealing", "kwargs": {"T_max": 1e12, "eta_min": 3e-4}},
    "method": {
        "name": "RFTConfig",
        "n_generations_per_prompt": 100,
        "start_percentile": 0.9,
        "end_percentile": 0.95,
        "n_improve_steps": 1,
        "gen_kwargs": {"max_new_tokens": 9, "top_k": 0, "top_p": 1.0, "temperature": 1.0, "do_sample": True},
    },
}
"""This is trlX's own RFT example."""


def test_an_rft_configuration_is_imported_without_unknown_keys() -> None:
    imported = import_with(RANDOM_WALKS)
    recipe = resolve_imported(imported).recipe
    rft = recipe.settings
    assert (recipe.algorithm, recipe.train.steps, recipe.train.batch_size) == ("rft", 1000, 100)
    assert (rft.num_samples, rft.epochs, rft.start_percentile, rft.end_percentile) == (100, 1, 0.9, 0.95)
    assert (rft.rollout_size, rft.max_new_tokens, recipe.optim.schedule) == ("all", 9, "constant")
    assert not [note for note in imported.notes if note.kind == "not known"]
    assert any(note.what == "batch size" for note in imported.notes)


def test_an_epoch_of_rft_is_one_improve_step() -> None:
    imported = import_with(RANDOM_WALKS, train__total_steps=..., train__epochs=10, method__n_improve_steps=4)
    assert resolve_imported(imported).recipe.train.epochs == 3  # each round has four improve steps


# --- unsupported configurations ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"train__trainer": ..., "method__name": "ilqlconfig"}, "ILQL.*\n.*reward.loss=regression.*dpo.*kto"),
        ({"train__trainer": "AccelerateILQLTrainer"}, "ILQL"),
        ({"method": {}, "train__trainer": ...}, "cannot determine the trlX method"),
        ({"model__model_arch_type": "seq2seq"}, "seq2seq: only decoder-only models are supported"),
        ({"model__delta_kwargs__delta_type": "bitfit"}, "delta_type='bitfit'"),
        ({"model": {"peft_config": {"peft_type": "PROMPT_TUNING"}}}, "peft_type='PROMPT_TUNING'"),
        ({"method__scale_reward": "whiten"}, "scale_reward='whiten'"),
        ({"scheduler__name": "step"}, "scheduler.name='step'"),
        ({"optimizer__name": "lamb"}, "cannot import optimizer.name='lamb': available: adam, adamw"),
        ({"method__init_kl_coef": "high"}, "cannot import method.init_kl_coef='high': expected a number"),
    ],
)  # fmt: skip
def test_unsupported_or_invalid_settings_raise(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        import_with(**settings)


def test_an_out_of_range_value_or_an_unknown_toolkit_raises(tmp_path: Path) -> None:
    source = tmp_path / "config.json"
    source.write_text(json.dumps({**OPT, "method.lam": 1.5}))
    with pytest.raises(ConfigError, match=r"ppo\.gae_lambda.*got 1\.5"):
        import_config("trlx", source)
    with pytest.raises(ConfigError, match="cannot import configurations of 'trlxx'\nhint: did you mean 'trlx'"):
        import_config("trlxx", source)


def test_an_existing_file_is_not_overwritten(command: Command, tmp_path: Path) -> None:
    source = tmp_path / "config.json"
    source.write_text(json.dumps(OPT))
    code, _, err = command("import", "trlx", source, "--out", source)
    assert code == 2 and "already exists" in err
    assert json.loads(source.read_text()) == OPT


# --- settings that are imported together ---------------------------------------------------------------------------


def collect_torch_rates(schedule: Any, steps: int) -> list[float]:
    """Return the learning rate of a PyTorch scheduler before each step, as in trlX's loop."""
    rates: list[float] = []
    for _ in range(steps):
        rates.append(schedule.optimizer.param_groups[0]["lr"])
        schedule.optimizer.step()
        schedule.step()
    return rates


def compute_imported_rates(imported: Imported, steps: int) -> list[float]:
    optim = resolve_imported(imported).recipe.optim
    return [
        optim.learning_rate
        * learning_rate_factor(
            step,
            steps,
            schedule=optim.schedule,
            warmup_steps=optim.warmup_steps or 0,
            floor=optim.min_learning_rate_ratio,
        )
        for step in range(1, steps + 1)
    ]


@pytest.mark.parametrize(
    ("name", "kwargs", "kind"),
    [
        ("cosine_annealing", {"T_max": 200, "eta_min": 1e-3}, "constant"),
        ("cosine_annealing", {"T_max": 1e12, "eta_min": 0.0}, "constant"),
        ("cosine_annealing", {"T_max": 200, "eta_min": 1e-4}, "cosine"),
        ("cosine_annealing", {"T_max": 200}, "cosine"),
        ("linear", {"start_factor": 1.0, "end_factor": 0.25, "total_iters": 200}, "linear"),
        ("linear", {"start_factor": 1.0, "end_factor": 1.0, "total_iters": 200}, "constant"),
    ],
)
def test_the_learning_rate_matches_the_pytorch_scheduler(name: str, kwargs: dict[str, float], kind: str) -> None:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1e-3)
    scheduler_class: Any = {
        "cosine_annealing": torch.optim.lr_scheduler.CosineAnnealingLR,
        "linear": torch.optim.lr_scheduler.LinearLR,
    }[name]
    imported = import_with(
        train__total_steps=200, optimizer__kwargs__lr=1e-3, scheduler={"name": name, "kwargs": kwargs}
    )
    assert resolve_imported(imported).recipe.optim.schedule == kind
    assert compute_imported_rates(imported, 200) == pytest.approx(
        collect_torch_rates(scheduler_class(optimizer, **kwargs), 200), rel=0.02, abs=2e-5
    )
    assert get_notes(imported, "scheduler.kwargs.T_max") == get_notes(imported, "scheduler.name") == []


def test_torchs_linear_schedule_is_a_warm_up_by_default() -> None:
    imported = import_with(scheduler={"name": "linear"})
    optim = resolve_imported(imported).recipe.optim
    assert (optim.schedule, optim.warmup_steps) == ("constant", 5)
    assert get_notes(imported, "scheduler.name") == [
        "differs: the learning rate rises from 0 to lr; trlX goes from 0.333 to 1 times lr in 5 steps"
    ]


def test_epochs_are_rounds_and_bound_the_steps() -> None:
    """trlX trains for min(total_steps, epochs * ppo_epochs * minibatches) steps."""
    assert import_with(train__epochs=20).recipe["train"]["steps"] == 20 * 4 * 4 == 320
    assert import_with(train__epochs=20, train__batch_size=100).recipe["train"]["steps"] == 20 * 4 * 2
    assert import_with(train__epochs=...).recipe["train"]["steps"] == 10000


def test_the_rollout_size_is_rounded_up_to_whole_chunks() -> None:
    imported = import_with(method__num_rollouts=140, method__chunk_size=20, train__epochs=1)
    assert (imported.recipe["ppo"]["rollout_size"], imported.recipe["train"]["steps"]) == (140, 4 * 5)
    imported = import_with(method__num_rollouts=128, method__chunk_size=100, train__epochs=1)
    assert (imported.recipe["ppo"]["rollout_size"], imported.recipe["train"]["steps"]) == (200, 4 * 7)


@pytest.mark.parametrize(
    ("scale", "scaling"),
    [("running", "running"), ("ref", "first"), ("ignored", "none"), (None, "none"), (False, "none")],
)
def test_reward_scaling_names_are_translated(scale: Any, scaling: str) -> None:
    imported = import_with(method__scale_reward=scale)
    assert resolve_imported(imported).recipe.settings.reward_scaling == scaling
    clipped = get_notes(imported, "method.cliprange_reward")
    assert clipped == (
        ["differs: scores are clipped after scaling; trlX clips them before"] if scaling != "none" else []
    )


def test_an_explicit_ref_std_is_reported_as_a_reward_weight() -> None:
    imported = import_with(method__scale_reward="ref", method__ref_mean=0.1, method__ref_std=4.0)
    assert imported.recipe["ppo"]["reward_scaling"] == "none"
    (note,) = get_notes(imported, "method.ref_std")
    assert note.startswith("not carried over") and "weight: 0.25" in note
    assert get_notes(imported, "method.ref_mean")
    assert "trlX uses it only with" in get_notes(import_with(method__ref_std=4.0), "method.ref_std")[0]


def test_a_falsy_reward_clip_clips_nothing() -> None:
    for value in (0, None, False):
        assert resolve_imported(import_with(method__cliprange_reward=value)).recipe.settings.reward_clip is None


def test_a_fixed_kl_coefficient_has_no_adaptive_controller() -> None:
    fixed = import_with(method__target=None)
    assert resolve_imported(fixed).recipe.settings.adaptive_kl is None
    assert get_notes(fixed, "method.horizon") == ["not carried over: it has no effect on a fixed KL coefficient"]
    zero = import_with(method__init_kl_coef=0)
    settings = resolve_imported(zero).recipe.settings
    assert (settings.kl_coef, settings.adaptive_kl) == (0, None)
    assert get_notes(zero, "method.target") == [
        "not carried over: an adaptive KL coefficient that starts at 0 stays at 0"
    ]


def test_rollouts_use_gen_experience_kwargs_if_they_are_set() -> None:
    imported = import_with(
        method__gen_kwargs={"max_new_tokens": 40, "temperature": 0.5, "do_sample": True, "top_p": 0.9},
        method__gen_experience_kwargs={"max_new_tokens": 30, "temperature": 1.0},
    )
    ppo = resolve_imported(imported).recipe.settings
    assert (ppo.max_new_tokens, ppo.temperature, ppo.eval_temperature, ppo.top_p) == (30, 1.0, 0.5, 1.0)
    assert len(get_notes(imported, "method.gen_kwargs.max_new_tokens")) == 1
    assert len(get_notes(imported, "method.gen_kwargs.top_p")) == 1


def test_the_first_value_of_a_list_in_gen_kwargs_is_used() -> None:
    imported = import_with(method__gen_kwargs__temperature=[0.7, 1.0])
    assert imported.recipe["ppo"]["temperature"] == 0.7
    assert any("the first value is used" in note for note in get_notes(imported, "method.gen_kwargs.temperature"))


# --- models --------------------------------------------------------------------------------------------------------


def test_peft_config_becomes_an_adapter_and_num_layers_unfrozen_is_ignored() -> None:
    config = {
        "peft_type": "LORA",
        "r": 4,
        "lora_alpha": 32,
        "lora_dropout": 0.1,
        "target_modules": ["q_proj", "v_proj"],
        "modules_to_save": ["lm_head"],
        "layers_to_transform": [3, 4, 5],
        "use_rslora": True,
        "task_type": "CAUSAL_LM",
        "bias": "none",
    }
    imported = import_with(model={"model_path": "gpt2", "num_layers_unfrozen": 2, "peft_config": config})
    adapter = resolve_imported(imported).recipe.model.adapter
    assert adapter is not None
    assert (adapter.method, adapter.rank, adapter.alpha, adapter.target_modules) == (
        "rslora",
        4,
        32,
        ("q_proj", "v_proj"),
    )
    assert (adapter.modules_to_save, adapter.layers, adapter.last_n_layers, adapter.dropout) == (
        ("lm_head",),
        (3, 5),
        None,
        0,
    )
    assert get_notes(imported, "model.num_layers_unfrozen") == [
        "not carried over: trlX ignores it when peft_config is set"
    ]
    assert get_notes(imported, "model.peft_config.lora_dropout")
    with pytest.raises(ConfigError, match=r"layers_to_transform=\[1, 3\].*one contiguous range"):
        import_with(model={"model_path": "gpt2", "peft_config": {"layers_to_transform": [1, 3]}})


def test_a_peft_target_regex_is_imported_and_defaults_follow_peft() -> None:
    imported = import_with(model={"model_path": "gpt2", "peft_config": {"target_modules": ".*attn.*"}})
    adapter = imported.recipe["model"]["adapter"]
    assert adapter == {"rank": 8, "alpha": 8, "target_modules": "re:.*attn.*"}
    imported = import_with(model={"model_path": "gpt2", "peft_config": {"r": 16}})
    assert imported.recipe["model"]["adapter"] == {"rank": 16, "alpha": 8}
    assert get_notes(imported, "model.peft_config.target_modules")


def test_unfrozen_policy_and_value_layers_are_imported() -> None:
    imported = import_with(model={"model_path": "gpt2", "num_layers_unfrozen": 3}, method__num_value_layers_unfrozen=2)
    recipe = resolve_imported(imported).recipe
    assert (recipe.model.adapter, recipe.model.num_layers_unfrozen) == (None, 3)
    assert (recipe.settings.value.backbone, recipe.settings.value.num_layers) == ("layers", 2)
    assert resolve_imported(import_with(model={"model_path": "gpt2"})).recipe.model.num_layers_unfrozen is None
    with_adapter = import_with(method__num_value_layers_unfrozen=2)
    assert "value" not in with_adapter.recipe["ppo"]
    assert "ppo.value.backbone=adapter" in get_notes(with_adapter, "method.num_value_layers_unfrozen")[0]


def test_sft_keeps_the_dropout_and_the_total_steps(tmp_path: Path) -> None:
    config = {
        **{section: OPT[section] for section in ("model", "optimizer", "scheduler", "tokenizer")},
        "train": {**OPT["train"], "trainer": "AccelerateSFTTrainer", "total_steps": 1000, "epochs": 100},
        "method": {"name": "sftconfig", "gen_kwargs": {"max_new_tokens": 40, "top_k": 0}},
    }
    imported = import_trlx(config)
    recipe = resolve_imported(imported).recipe
    assert recipe.algorithm == "sft" and set(imported.recipe) & {"sft", "ppo"} == set()
    assert recipe.model.adapter is not None and recipe.model.adapter.dropout == 0.05
    assert recipe.train.steps == 1000
    assert get_notes(imported, "train.epochs") and get_notes(imported, "method.gen_kwargs")
    assert get_notes(imported, "tokenizer.truncation_side") == []


def test_the_trainer_takes_precedence_over_the_method_name() -> None:
    """trlX's own configs/sft_config.yml combines the method `ppoconfig` with AccelerateSFTTrainer."""
    imported = import_with(train__trainer="AccelerateSFTTrainer")
    assert resolve_imported(imported).recipe.algorithm == "sft"
    assert get_notes(imported, "method.cliprange") == ["not carried over: it belongs to another method"]
