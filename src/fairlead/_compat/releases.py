"""The defaults of released versions, which are needed to recognise the runs, sweeps and pipelines that they stored."""

from __future__ import annotations

from typing import Any

from fairlead.config.automatic import FIXED_AUTO_VALUES

ADDED: dict[str, Any] = {
    "data.chat_template_kwargs": {},
    "data.cut_conversations": False,
    "data.ignore_columns": [],
    "data.image_folder": None,
    "data.skip_broken_images": False,
    "data.image_size": None,
    "data.labels": {},
    "data.min_score": None,
    "data.prepare": None,
    "data.read_as": None,
    "data.system_prompt": None,
    "data.train_on_empty_reasoning": True,
    "data.truncate_prompts": False,
    "grpo.scale_epsilon": 0.0,
    "agent": None,
    "agent_concurrency": 128,
    "agent_host": "127.0.0.1",
    "agent_timeout": 600.0,
    "environment_factory": None,
    "inputs": None,
    "max_refills": 0,
    "policy_loss": "ppo",
    "max_turns": None,
    "vllm_memory_share": None,
    "vllm_servers": [],
    "vllm_server_timeout": 600.0,
    "sample_ahead": False,
    "pace": "even",
    "optim.kl_budget": None,
    "online_dpo.reward_scaling": "none",
    "reward.head_init": "random",
    "stop_when_overoptimised": False,
    "model.adapter.target_parameters": [],
    "tool_timeout": 30.0,
    "tools": [],
    "ppo.group_baseline": False,
    "train.accept_defects": [],
    "train.interventions": None,
    "train.judge": None,
    "train.offload_shards": False,
    "train.compact_checkpoints": None,
    "train.vllm_servers": [],
    "train.select_model": False,
    "optim.timing": "inclusive",
    "orpo.sft_on_prompt": False,
    "train.retention": False,
    "train.retention_prompts": None,
    "train.retention_weight": 0.3,
    "train.retention_tokens": 16,
    "train.check_prompts": 128,
    "train.safeguards": False,
}
"""Settings that a release lacks, each with the value that reproduces its behaviour. A key without a dot applies to
every section."""
ADDED_PREPARE_OPTIONS: dict[str, Any] = {"prompt": "question"}
"""The same for `fairlead prepare`. A manifest omits these values, so that a release's folders remain up to date."""
FORMER_DEFAULTS: dict[str, Any] = {"data.loss_on": "response"}
"""The schema's defaults at 22ddf60 and 64bf5cb, for the settings whose default has changed since."""

STEERING_FIELDS = (*FIXED_AUTO_VALUES, "eval_samples")
"""At 5a49e98, a fixed learning rate reset these settings from `auto` to the schema's default."""
SCALING_FIELDS = ("reward_scaling", "reward_center")
"""At 5a49e98, these were also reset by any of the `IN_REWARD_UNITS` on the command line."""
IN_REWARD_UNITS = (
    *("kl_coef", "adaptive_kl", "missing_eos_penalty", "reward_baseline", "reward_clip", "reward_scaling"),
    *("margin_coef", "value_clip_range", "value.init_from"),
)


def _build_automatic_values(section: str, *names: str) -> dict[str, Any]:
    return {f"{section}.{name}": "auto" for name in ("num_eval_prompts", *names)}


WITH_SAFEGUARDS = (
    *("dpo", "simpo", "kto", "bco", "ppo", "reinforce", "rloo", "grpo"),
    *("online-dpo", "raft", "rejection-sampling", "rft"),
)
"""The built-in recipes that enable `train.safeguards`, which version 0.2.0 did not have."""
SHIPPED_F1F64BB: dict[str, dict[str, Any]] = {
    name: {"train.select_model": True, "train.retention": "auto"} for name in (*WITH_SAFEGUARDS, "sft", "cpo", "orpo")
}
"""The values of the built-in recipes at f1f64bb, for the settings that have changed since."""
SHIPPED_F1F64BB["distill"] = {"train.select_model": True}
for _name in WITH_SAFEGUARDS:
    SHIPPED_F1F64BB[_name]["train.safeguards"] = True
for _name in ("raft", "rejection-sampling"):
    SHIPPED_F1F64BB[_name] |= {"raft.clean": ["first_turn", "strip"], "raft.discard": ["empty", "hashes", "repeats"]}
SHIPPED_F1F64BB["grpo"]["grpo.pace"] = "heldout"
SHIPPED_F1F64BB["rft"]["rft.discard"] = ["empty"]
SHIPPED_F1F64BB["online-dpo"] |= {"online_dpo.discard": ["empty"], "online_dpo.missing_eos_penalty": 1.0}
SHIPPED_2A63DC1: dict[str, dict[str, Any]] = {
    "sft": {"data.cut_conversations": False, "train.log_every": 10},
    "reward": {"data.truncate_prompts": False, "train.log_every": 10},
    **{name: {"train.log_every": 5} for name in ("dpo", "kto", "bco", "cpo", "orpo", "simpo")},
}
"""The values of the built-in recipes at 2a63dc1, for the settings that have changed since."""
SHIPPED_7B97F86: dict[str, dict[str, Any]] = {
    name: {"train.select_model": False, "train.retention": False, "data.train_on_empty_reasoning": True}
    for name in (*WITH_SAFEGUARDS, "sft", "cpo", "orpo", "distill")
}
"""The values of the built-in recipes at 7b97f86, for the settings that have changed since."""
for _name in (*SHIPPED_7B97F86, "reward", "pretrain"):
    SHIPPED_7B97F86.setdefault(_name, {})["optim.timing"] = "inclusive"
SHIPPED_7B97F86["sft"]["data.loss_on"] = "auto"
SHIPPED_7B97F86["grpo"]["grpo.pace"] = "adaptive"
SHIPPED_0_2_0: dict[str, dict[str, Any]] = {name: {"train.safeguards": False} for name in WITH_SAFEGUARDS}
"""The values of the built-in recipes in version 0.2.0, for the settings that have changed since."""
SHIPPED_0_2_0["kto"] |= {"kto.desirable_weight": 1.0, "kto.undesirable_weight": 1.0}
SHIPPED_0_2_0["ppo"] |= {"ppo.num_samples": 1, "ppo.group_baseline": False}
SHIPPED_0_2_0["reinforce"] |= {"reinforce.num_samples": 1, "reinforce.group_baseline": False}
SHIPPED_0_2_0["grpo"]["grpo.pace"] = "even"
SHIPPED_0_2_0["online-dpo"]["online_dpo.num_samples"] = 4
SHIPPED_0_2_0["dpo-qlora-llama2"] = {"data.limit": None}
SHIPPED_0_2_0["sft"] = {"data.min_score": None}
SHIPPED_5A49E98: dict[str, dict[str, Any]] = {
    "reward": {"reward.head_init": "auto"},
    "ppo": _build_automatic_values("ppo", "epochs", "value_coef", *SCALING_FIELDS),
    "reinforce": _build_automatic_values("reinforce", "epochs", *SCALING_FIELDS),
    "rloo": _build_automatic_values("rloo", *SCALING_FIELDS),
    "grpo": _build_automatic_values("grpo"),
    "online-dpo": _build_automatic_values("online_dpo", "num_samples", "reward_scaling"),
    "raft": _build_automatic_values("raft", "temperature", "early_stopping_rounds"),
    "rejection-sampling": _build_automatic_values("raft"),
    "rft": _build_automatic_values("rft"),
}
"""The values of the built-in recipes at 5a49e98, for the settings that have changed since."""


def _build_offline_values(
    rate: float, batch_size: int, heldout: float = 0.05, epochs: float | str = "auto"
) -> dict[str, Any]:
    return {
        "optim.learning_rate": rate,
        "data.eval_fraction": heldout,
        "train.batch_size": batch_size,
        "train.epochs": epochs,
        "train.steps": None,
        "optim.kl_budget": None,
    }


def _build_online_values(section: str, eval_every: int, **settings: Any) -> dict[str, Any]:
    settings |= {"num_eval_prompts": 64, "eval_samples": 1, "generation_batch_size": 64}
    prefixed = {f"{section}.{name}": value for name, value in settings.items()}
    return {"train.eval_every": eval_every, **prefixed}


_UNSCALED: dict[str, Any] = {"reward_scaling": "none", "reward_center": False}
SHIPPED_64BF5CB: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("sft", "dpo"), _build_offline_values(1e-4, 16)),
    "reward": _build_offline_values(1e-4, 16) | {"reward.head_init": "random"},
    **dict.fromkeys(("kto", "bco"), _build_offline_values(2e-5, 64)),
    **dict.fromkeys(("cpo", "simpo"), _build_offline_values(1e-5, 64)),
    "orpo": _build_offline_values(5e-5, 64),
    "pretrain": _build_offline_values(3e-4, 32, 0.01, 1.0),
    "ppo": _build_offline_values(5e-5, 64)
    | _build_online_values("ppo", 32, value_coef=0.1, rollout_size=128, epochs=4, **_UNSCALED),
    "reinforce": _build_offline_values(1.4e-5, 64)
    | _build_online_values("reinforce", 32, rollout_size=128, epochs=4, **_UNSCALED),
    "rloo": _build_offline_values(1.4e-5, 16) | _build_online_values("rloo", 32, rollout_size=32, **_UNSCALED),
    "grpo": _build_offline_values(1e-6, 32, 0.0, 1.0) | _build_online_values("grpo", 32, rollout_size=32),
    "online-dpo": _build_offline_values(1e-5, 64)
    | _build_online_values("online_dpo", 32, num_samples=2, rollout_size=64, reward_scaling="none"),
    "raft": _build_offline_values(2e-5, 64, 0.02, 1.0)
    | _build_online_values("raft", 16, rollout_size=1024, temperature=0.85, early_stopping_rounds=3),
    "rejection-sampling": _build_offline_values(2e-5, 32, 0.02, 1.0) | _build_online_values("raft", 64),
    "rft": _build_offline_values(2e-5, 16, 0.02, 4.0) | _build_online_values("rft", 64),
}
"""The values of the built-in recipes at 64bf5cb, for the settings that have changed since."""

_HH_TEMPLATE = {"data.template": "hh"}
_FIXED_SPLIT = {"data.eval_fraction": 0.02, "train.epochs": 1.0}
_HH_AND_FIXED_SPLIT = {**_HH_TEMPLATE, **_FIXED_SPLIT}
SHIPPED: dict[str, dict[str, Any]] = {
    "sft": {**_FIXED_SPLIT, "train.batch_size": 32},
    "reward": {**_HH_AND_FIXED_SPLIT, "train.batch_size": 32, "optim.learning_rate": 2e-5},
    "dpo": {**_HH_AND_FIXED_SPLIT, "train.batch_size": 32, "optim.learning_rate": 2e-5},
    "ppo": {**_HH_AND_FIXED_SPLIT, "optim.learning_rate": 1.4e-5},
    **dict.fromkeys(("cpo", "online-dpo", "orpo", "reinforce", "rloo", "simpo"), _HH_AND_FIXED_SPLIT),
    **dict.fromkeys(("bco", "kto"), _FIXED_SPLIT),
    **dict.fromkeys(("raft", "rejection-sampling", "rft"), _HH_TEMPLATE),
}
"""The values of the built-in recipes at 22ddf60, where they differ from those at 64bf5cb."""

BUILTIN_REWARD_HASHES = {
    "fairlead.demo.chat": "26ec20d1b87e5eb02768a0368eea2b2e05510d61e9be54b76562a01bbcbfd149",
    "fairlead.demo.gold": "2e6ddbee96ed039d3f25a7a4d1e7cebb52693d9cce188b5e79b38ab70c540244",
    "fairlead.demo.walks": "e899848a3d86e95146d186c2e681dad8ed101953bd7146396570568ca02d0b9f",
}
"""Fixed identities of the reward modules that built-in pipelines use.

A pipeline normally identifies a reward function by the hash of its source file. These are the hashes of the released
files, so that editing a comment does not rerun users' finished stages. Change an entry when its scores change.
"""
