"""At any moment, the user's model computes, saves and reloads as what has been trained so far."""

import peft
import pytest
import torch
from tests.trl_layer.cases import CHATS, COMMON, DIALOGUES
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, BitsAndBytesConfig, TrainerCallback

import fairlead
from fairlead import trl
from fairlead.models.loading.quantize import keep_weight_layout

IDS = torch.arange(5, 15)[None]
CONSTANT_RATE = COMMON | {"lr_scheduler_type": "constant", "learning_rate": 1e-2}
SETUPS = ["SFT", "SFT LoRA", "SFT LoRA bfloat16", "SFT float16", "DPO", "DPO LoRA NF4", "KTO LoRA", "Reward"]
SETUPS += ["Reward LoRA", "GRPO LoRA", "RLOO"]


def load(setup, folder):
    options = {"dtype": setup.split()[-1]} if setup.endswith("16") else {}
    if "NF4" in setup:
        options |= {"quantization_config": BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")}
    torch.manual_seed(0)
    if "Reward" in setup:
        return AutoModelForSequenceClassification.from_pretrained(folder, num_labels=1, **options)
    return AutoModelForCausalLM.from_pretrained(folder, **options)


def reload(setup, base, folder):
    model = peft.PeftModel.from_pretrained(load(setup, base), folder) if "LoRA" in setup else load(setup, folder)
    keep_weight_layout(model)  # On some CPUs, bitsandbytes would switch to a kernel that fails on so narrow a model.
    return model


@torch.no_grad()
def compute_logits(model):
    return model(IDS).logits


def sum_ids(completion_ids, **_):
    return [float(sum(ids)) for ids in completion_ids]


def build(setup, base, out, steps, callbacks=()):
    kind = setup.split()[0]
    options = CONSTANT_RATE | {"max_steps": steps}
    arguments = {"train_dataset": DIALOGUES if kind == "SFT" else CHATS, "callbacks": callbacks}
    if kind in ("GRPO", "RLOO"):
        options |= {"num_generations": 2, "max_completion_length": 4}
        arguments["reward_funcs"] = sum_ids
    if "LoRA" in setup:
        arguments["peft_config"] = peft.LoraConfig(task_type="CAUSAL_LM")
    args = getattr(trl, f"{kind}Config")(out, **options)
    return getattr(trl, f"{kind}Trainer")(load(setup, base), args=args, **arguments)


class SaveAndFail(TrainerCallback):
    def __init__(self, error):
        self.error = error

    def on_step_end(self, args, state, control, model, **_):
        if state.global_step == 2:
            model.save_pretrained("in-callback")
            if model.can_generate():
                model.generate(IDS, max_new_tokens=2, do_sample=True)
            raise self.error


@pytest.mark.sample("KeyboardInterrupt-SFT LoRA", "ZeroDivisionError-Reward LoRA")
@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("error", [KeyboardInterrupt, ZeroDivisionError])
def test_a_model_that_fails_after_two_steps_equals_one_that_was_trained_for_two(base, setup, error):
    finished = build(setup, base, "finished", 2)
    untrained = compute_logits(finished.model)
    finished.train()
    expected = compute_logits(finished.model)
    assert not torch.allclose(expected, untrained, atol=1e-3)

    trainer = build(setup, base, "failed", 4, [SaveAndFail(error)])
    held = trainer.model
    with pytest.raises((error, fairlead.FairleadError)):
        trainer.train()
    trainer.save_model("after-failure")
    for model in (held, trainer.model, reload(setup, base, "in-callback"), reload(setup, base, "after-failure")):
        torch.testing.assert_close(compute_logits(model), expected)

    # Another call continues from these weights, whether or not the first one finished.
    trainer.remove_callback(SaveAndFail)
    trainer.args.max_steps = 2
    trainer.train()
    finished.train()
    trainer.save_model("second")
    assert not torch.allclose(compute_logits(held), expected, atol=1e-3)
    for model in (held, reload(setup, base, "second"), reload(setup, base, "failed/run-2/model")):
        torch.testing.assert_close(compute_logits(model), compute_logits(finished.model))


@pytest.mark.sample("peft model")
@pytest.mark.parametrize("kind", ["peft model", "adapter of the recipe", "all weights"])
def test_a_model_that_was_passed_to_train_is_valid_after_an_error(base, kind):
    model = load("SFT", base)
    untrained = compute_logits(model)
    if kind == "peft model":
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
    seen = []

    def fail(event):
        seen.append(compute_logits(event.model))
        if event.step == 2:
            raise ZeroDivisionError

    settings = {"train.steps": 4, "optim.learning_rate": 1e-2} | (
        {"model.adapter": None} if kind == "all weights" else {}
    )
    with pytest.raises((ZeroDivisionError, fairlead.FairleadError)):
        fairlead.train("sft", settings, model=model, data=DIALOGUES, callbacks=[fail])
    model.save_pretrained("saved")
    assert not torch.allclose(seen[-1], untrained, atol=1e-3)
    for each in (model, AutoModelForCausalLM.from_pretrained("saved")):
        torch.testing.assert_close(compute_logits(each), seen[-1])


@pytest.mark.sample("SFT LoRA-lora_A-embed_tokens")
@pytest.mark.parametrize(
    ("setup", "frozen", "unfrozen"),
    [
        ("SFT LoRA", "lora_A", "embed_tokens"),
        ("DPO LoRA", "q_proj", "model.norm"),
        ("SFT", "mlp", "lm_head"),
        ("Reward", "score", "mlp"),
        ("Reward LoRA", "score", "lora_B"),
    ],
)
def test_weights_stay_frozen_or_unfrozen_and_are_saved(base, setup, frozen, unfrozen):
    trainer = build(setup, base, "out", 3)
    for name, weight in trainer.model.named_parameters():
        if frozen in name or unfrozen in name:
            weight.requires_grad_(unfrozen in name)
    before = {name: weight.clone() for name, weight in trainer.model.named_parameters()}
    trainer.train()

    changed = []
    for name, weight in trainer.model.named_parameters():
        earlier = name if name in before else name.replace(".modules_to_save.default", "")
        if earlier in before:
            assert weight.requires_grad == before[earlier].requires_grad == (not torch.equal(weight, before[earlier]))
            changed += [name] if weight.requires_grad else []
    assert any(unfrozen in name for name in changed)
    trainer.save_model("saved")
    torch.testing.assert_close(compute_logits(reload(setup, base, "saved")), compute_logits(trainer.model))


@pytest.mark.filterwarnings("ignore::UserWarning:peft")
def test_a_model_that_a_notebook_has_wrapped_twice_reloads_trained(base):
    model = load("SFT", base)
    for _ in range(2):
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
    trl.SFTTrainer(model, trl.SFTConfig("out", **CONSTANT_RATE | {"max_steps": 1}), train_dataset=DIALOGUES).train()
    model.save_pretrained("saved")
    torch.testing.assert_close(compute_logits(reload("SFT LoRA", base, "saved")), compute_logits(model))
