"""Every field of every configuration changes the job, is refused by name, or is reported as having no effect."""

from dataclasses import fields
from pathlib import Path

import pytest
from tests.scripted import PLAIN
from tests.trl_layer.cases import CHATS, complete
from transformers import TrainingArguments

from fairlead import FairleadError, trl
from fairlead.trl.job import build_job
from fairlead.trl.older import list_older_fields
from fairlead.trl.settings import READ_BY_SCRIPTS, convert_fields, list_changed_fields

KINDS = ["SFT", "DPO", "KTO", "ORPO", "Reward", "GRPO", "RLOO"]
OUTPUT_FIELDS = """
    output_dir run_name exp_name push_to_hub hub_model_id hub_token hub_private_repo hub_revision hub_strategy
    push_to_hub_model_id push_to_hub_token logging_steps logging_strategy logging_first_step eval_on_start
    include_for_metrics include_inputs_for_metrics prediction_loss_only
""".split()  # noqa: SIM905
"""These decide what is logged, written or uploaded, which test_outputs.py checks."""
DISTRIBUTED_FIELDS = ["ddp_timeout"]
"""As in TRL, these have no effect in one process. test_launch.py checks them."""
VALUES = {
    "accelerator_config": {"gradient_accumulation_kwargs": {"num_steps": 2}},
    "chat_template_kwargs": {"enable_thinking": False},
    "chat_template_path": "template.jinja",
    "completion_only_loss": False,
    "dataset_kwargs": {"unknown": True},
    "debug": "underflow_overflow",
    "deepspeed": {"gradient_clipping": 0.3},
    "delta": 2.0,
    "eos_token": "<|turn|>",
    "f_divergence_type": "js_divergence",
    "fairlead_settings": {"seed": 1},
    "fsdp": True,
    "fsdp_config": {"activation_checkpointing": True},
    "generation_kwargs": {"temperature": 0.5},
    "importance_sampling_level": "sequence",
    "loss_weights": [0.5],
    "lr_scheduler_kwargs": {"num_cycles": 3},
    "lr_scheduler_type": "cosine",
    "max_length": 48,
    "max_seq_length": 48,
    "generation_batch_size": 32,
    "metric_for_best_model": "accuracy",
    "model_init_kwargs": {"dtype": "bfloat16"},
    "multi_objective_aggregation": "normalize_then_sum",
    "optim": "sgd",
    "packing_strategy": "wrapped",
    "pad_token": "<|turn|>",
    "ref_model_init_kwargs": {"num_hidden_layers": 2},
    "report_to": ["tensorboard"],
    "reward_clip_range": [0, 1],
    "reward_weights": [2.0],
    "scale_rewards": "none",
    "train_sampling_strategy": "group_by_length",
    "truncation_mode": "keep_end",
    "vllm_mode": "server",
    **dict.fromkeys(("eval_strategy", "evaluation_strategy", "save_strategy"), "epoch"),
}
CONTEXTS = {
    "bf16": {"bf16": False},
    "data_seed": {"train_sampling_strategy": "random"},
    "eval_steps": {"eval_strategy": "steps", "eval_steps": 2},
    "greater_is_better": {"metric_for_best_model": "accuracy", "greater_is_better": False},
    "load_best_model_at_end": {"eval_strategy": "epoch", "save_strategy": "epoch"},
    "packing_strategy": {"packing": True},
    "eval_packing": {"packing_strategy": "wrapped"},
    "truncation_mode": {"max_length": 48},
    "assistant_only_loss": {"completion_only_loss": False},
}
"""The other values without which a field has no effect in TRL either."""


def choose_value(field, default):
    if field.name in VALUES:
        return VALUES[field.name]
    kind = str(field.type) if default is None else type(default).__name__
    if "bool" in kind:
        return not default
    if "int" in kind or field.name.endswith("_steps"):
        return 6 if default == 4 else 4
    return (default or 0.5) / 2 if "float" in kind else "other"


def count_letters(completions, **_):
    return list(map(len, completions))


def describe_job(kind, base, values, *, rows=None):
    """Return everything that decides what the trainer computes, and its notes."""
    args = getattr(trl, f"{kind}Config")("out", **values)
    rows = rows or (complete(CHATS) if kind == "SFT" else CHATS)
    arguments = {"args": args, "train_dataset": rows[:10], "eval_dataset": rows[10:12]}
    if kind in ("GRPO", "RLOO"):
        arguments["reward_funcs"] = count_letters
    elif "ref_model_init_kwargs" in values and kind != "ORPO":
        arguments["ref_model"] = base
    trainer = getattr(trl, f"{kind}Trainer")(base, **arguments)

    resolved, inputs = build_job(trainer, trainer.sources, Path("out/run"))
    splits = [
        (list(each.trees), each.order and list(each.order(0)), each.epoch_size) for each in inputs.splits.values()
    ]
    tokenizer = trainer.tokenizer
    model = (trainer.model.dtype, tokenizer.eos_token, tokenizer.pad_token, tokenizer.chat_template)
    weights = [reward["weight"] for reward in trainer.rewards]
    recipe = resolved.recipe.model_dump() | {trainer.algorithm: resolved.recipe.settings.model_dump()}
    return (recipe, splits, model, weights, inputs.first_best_step), "\n".join(resolved.warnings)


@pytest.fixture
def skip_hardware_checks(monkeypatch):
    """Assign the values that transformers accepts only with a GPU or another package after its checks."""
    check = TrainingArguments.__post_init__
    defaults = {each.name: each.default for each in fields(TrainingArguments)}

    def check_others(args):
        names = ("bf16", "fp16", "tf32", "bf16_full_eval", "deepspeed", "parallelism_config", "ddp_backend", "fsdp")
        names += ("torch_compile", "torch_compile_backend", "torch_compile_mode", "dataloader_prefetch_factor")
        held = {name: getattr(args, name) for name in names if getattr(args, name)}
        vars(args).update({name: defaults[name] for name in held})
        check(args)
        vars(args).update(held)

    monkeypatch.setattr(TrainingArguments, "__post_init__", check_others)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`gradient_checkpointing:FutureWarning")
@pytest.mark.parametrize("kind", KINDS)
def test_no_field_is_ignored_silently(base, kind, skip_hardware_checks):
    Path("template.jinja").write_text(PLAIN)
    config = getattr(trl, f"{kind}Config")("out")
    default_job, _ = describe_job(kind, base, {})
    successors = {name: older.renamed for name, older in list_older_fields(type(config)).items()}
    silent = []
    for field in fields(config):
        name = field.name
        if not field.init or name in (*OUTPUT_FIELDS, *DISTRIBUTED_FIELDS, *READ_BY_SCRIPTS):
            continue
        context = CONTEXTS.get(name, {})
        if name == "max_prompt_length" and kind in ("KTO", "ORPO"):  # These shorten only rows that do not fit.
            context = {"max_length": 40}
        rows = [{"text": "One.", "other": "Two."}] * 12 if name == "dataset_text_field" else None
        unchanged = describe_job(kind, base, context, rows=rows)[0] if context or rows else default_job
        try:
            job, notes = describe_job(
                kind, base, context | {name: choose_value(field, getattr(config, name))}, rows=rows
            )
        except FairleadError as error:
            job, notes = unchanged, str(error)
        if job == unchanged and (successors.get(name) or name.removesuffix("_init_kwargs")) not in notes:
            silent.append(name)
    assert not silent


@pytest.mark.parametrize(
    ("kind", "field", "option", "value", "context"),
    [
        ("SFT", "lr_scheduler_kwargs", "num_cycles", 3, {"lr_scheduler_type": "cosine_with_restarts"}),
        ("SFT", "lr_scheduler_kwargs", "power", 2, {"lr_scheduler_type": "polynomial"}),
        ("SFT", "dataset_kwargs", "unknown", True, {}),
        ("DPO", "accelerator_config", "gradient_accumulation_kwargs", {"num_steps": 2}, {}),
        ("DPO", "deepspeed", "optimizer", {"params": {"lr": 0.1}}, {}),
        ("GRPO", "generation_kwargs", "num_beams", 2, {}),
        ("RLOO", "generation_kwargs", "do_sample", False, {}),
    ],
)
def test_an_unsupported_option_inside_a_field_is_refused_by_name(
    base, kind, field, option, value, context, skip_hardware_checks
):
    with pytest.raises(FairleadError, match=option):
        describe_job(kind, base, context | {field: {option: value}})


@pytest.mark.parametrize(
    ("values", "section", "key", "expected"),
    [
        ({"generation_kwargs": {"max_new_tokens": 7}}, "grpo", "max_new_tokens", 7),
        ({"generation_kwargs": {"top_k": 5}, "top_k": 9}, "grpo", "top_k", 5),
        (
            {"lr_scheduler_type": "cosine_with_min_lr", "lr_scheduler_kwargs": {"min_lr": 5e-7}},
            "optim",
            "min_learning_rate_ratio",
            0.5,
        ),
        (
            {"lr_scheduler_type": "polynomial", "lr_scheduler_kwargs": {"lr_end": 5e-7}},
            "optim",
            "min_learning_rate_ratio",
            0.5,
        ),
    ],
)
def test_a_supported_option_inside_a_field_becomes_a_setting(base, values, section, key, expected):
    (recipe, *_), _ = describe_job("GRPO", base, values)
    assert recipe[section][key] == expected


@pytest.mark.parametrize(
    ("fields", "is_warned"),
    [({"max_prompt_length": 64}, True), ({"max_prompt_length": 64, "beta": 0.04}, False), ({}, False)],
)
def test_an_older_grpo_script_is_warned_that_it_gets_no_kl_penalty(fields, is_warned):
    args = trl.GRPOConfig(use_cpu=True, max_completion_length=8, **fields)
    _, notes = convert_fields("grpo", args, list_changed_fields(args, trl.GRPOConfig))
    assert any(note.startswith("warning") and "beta=0.0" in note for note in notes) == is_warned
