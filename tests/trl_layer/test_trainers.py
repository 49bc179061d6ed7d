"""`fairlead.trl` computes TRL's losses, has its interface, and refuses by name what it cannot do."""

import json
from pathlib import Path

import peft
import pytest
import torch
import yaml
from datasets import Dataset
from tests.released.resume import stop_after_step
from tests.trl_layer.cases import (
    CASES,
    CHATS,
    COMMON,
    DIALOGUES,
    LOSSES,
    STRINGS,
    build_trainer,
    list_losses,
)
from transformers import AutoModelForCausalLM, EarlyStoppingCallback, HfArgumentParser, TrainerCallback

from fairlead import FairleadError, trl
from fairlead.errors import Terminated

pytestmark = pytest.mark.whole_runs
IDS = torch.arange(5, 15)[None]
SHORT = COMMON | {"max_steps": 2}


@pytest.mark.parametrize("name", CASES)
def test_the_losses_of_ten_steps_are_those_of_trl(base, name):
    trainer = build_trainer(trl, name, base, "out")
    output = trainer.train()
    expected = json.loads(LOSSES.read_text())[name]
    assert list_losses(trainer) == pytest.approx(expected, rel=1e-4, abs=1e-4)
    assert (output.global_step, output.training_loss) == (10, pytest.approx(sum(expected) / 10, rel=1e-3))


@pytest.mark.parametrize("name", ["DPO chats", "Reward strings with LoRA"])
def test_a_resumed_trainer_has_the_same_weights_and_history(base, name):
    options = {"logging_steps": 2, "save_steps": 4}
    whole = build_trainer(trl, name, base, "whole", options)
    whole.train()
    same_object = build_trainer(trl, name, base, "out", options)
    for step in (3, 5):
        with stop_after_step(step), pytest.raises(Terminated):
            same_object.train(resume_from_checkpoint=step == 5)
    for checkpoint in (True, "out/checkpoint-8"):
        resumed = build_trainer(trl, name, base, "out", options)
        resumed.train(resume_from_checkpoint=checkpoint)
        assert list_losses(resumed) == list_losses(whole)
        assert torch.equal(resumed.model(IDS).logits, whole.model(IDS).logits)


def test_a_script_evaluates_trains_saves_and_pushes(base, uploads):
    trainer = trl.SFTTrainer(
        base,
        trl.SFTConfig("out", **COMMON),
        train_dataset=STRINGS[:12],
        eval_dataset=STRINGS[12:],
        peft_config=peft.LoraConfig(task_type="CAUSAL_LM"),
        formatting_func=lambda row: row["prompt"] + row["chosen"],
    )
    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    after = trainer.evaluate()["eval_loss"]
    assert before > after == pytest.approx(trainer.evaluate(STRINGS[12:], "test")["test_loss"])
    trainer.save_model()
    assert torch.equal(AutoModelForCausalLM.from_pretrained("out")(IDS).logits, trainer.model(IDS).logits)
    trainer.push_to_hub()
    assert trainer.hub_model_id == "me/out" and {"adapter_model.safetensors", "README.md"} < uploads[0]["files"].keys()
    trainer.train()  # A second call continues from the trained adapter, in a new run.
    assert trainer.result.path.name == "run-2" and trainer.evaluate()["eval_loss"] < after


def test_callbacks_get_the_configuration_and_can_stop_the_run(base):
    class Recorder(TrainerCallback):
        epochs = ()

        def on_epoch_end(self, args, state, control, **_):
            self.epochs += ((state.global_step, args.max_length),)

    options = {"eval_strategy": "epoch", "metric_for_best_model": "loss", "max_steps": 40}
    options["fairlead_settings"] = {"train.check_prompts": 0}
    callbacks = [Recorder(), EarlyStoppingCallback(early_stopping_threshold=100)]
    trainer = build_trainer(trl, "SFT messages", base, "out", options, eval_dataset=DIALOGUES[:2], callbacks=callbacks)
    assert trainer.train().global_step == 12 and callbacks[0].epochs == ((6, 1024), (12, 1024))
    assert [row["step"] for row in trainer.state.log_history if "eval_loss" in row] == [6, 12]


@pytest.mark.parametrize(("kind", "rows"), [("GRPO", STRINGS), ("RLOO", CHATS)])
def test_an_online_trainer_passes_the_columns_and_weights_the_rewards(base, kind, rows):
    seen = []

    def constant(prompts, completions, chosen, **_):
        seen.append((prompts[0], chosen[0], type(completions[0])))
        return [1.0] * len(prompts)

    args = getattr(trl, f"{kind}Config")("out", **SHORT, num_generations=2, max_completion_length=4)
    args.reward_weights = [3.0, 1.0]
    trainer = getattr(trl, f"{kind}Trainer")(base, [constant, base], args, Dataset.from_list(rows))
    trainer.train()
    logs = trainer.state.log_history[0]
    assert logs["reward"] == pytest.approx(3 + logs["rewards/llama/mean"], abs=1e-5)
    assert seen[-1] in [(row["prompt"], row["chosen"], type(row["prompt"])) for row in rows]


def test_one_argument_switches_on_the_automatic_settings(base):
    args = trl.DPOConfig("out", fairlead_auto=True, beta=0.3, max_steps=2, fairlead_settings={"train.check_prompts": 0})
    trl.DPOTrainer(base, args=args, train_dataset=CHATS).train()
    recipe = yaml.safe_load(Path("out/run/recipe.yaml").read_text())
    assert {"optim.learning_rate", "data.eval_fraction"} < recipe["auto"].keys()
    assert (recipe["train"]["safeguards"], recipe["dpo"]["beta"], recipe["model"]["adapter"]) == ("auto", 0.3, None)


class OwnLoss(trl.SFTTrainer):
    def compute_loss(self, *_):
        return 0


class GradientReader(TrainerCallback):
    def on_pre_optimizer_step(self, *_, **__):
        return None


def load_changed(base):
    model = AutoModelForCausalLM.from_pretrained(base)
    model.lm_head.weight.data += 1
    return model


def train_with_own_optimizer(base):
    trainer = trl.SFTTrainer(base, train_dataset=DIALOGUES)
    trainer.optimizer = torch.optim.SGD(trainer.model.parameters())
    trainer.train()


REFUSALS = {
    "data_collator": lambda base: trl.DPOTrainer(base, data_collator=list),
    "compute_metrics": lambda base: trl.ORPOTrainer(base, compute_metrics=dict),
    "compute_loss": OwnLoss,
    "on_pre_optimizer_step": lambda base: trl.SFTTrainer(base, callbacks=[GradientReader]),
    "ref_model": lambda base: trl.DPOTrainer(base, load_changed(base)),
    "optimizer": train_with_own_optimizer,
    "learning_rate only from its configuration": lambda base: trl.SFTTrainer(base, learning_rate=0.1),
    "min_p": lambda base: trl.GRPOTrainer(base, len, trl.GRPOConfig(min_p=0.1)),
    "loss_type": lambda base: trl.GRPOTrainer(base, len, trl.GRPOConfig(loss_type="sapo")),
    "resume_from_checkpoint": lambda base: trl.DPOTrainer(base, train_dataset=CHATS).train(True),
    "row 0, with the columns": lambda base: trl.DPOTrainer(base, train_dataset=DIALOGUES).train(),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_what_cannot_be_honoured_is_refused_by_name(base, name):
    with pytest.raises(FairleadError, match=name):
        REFUSALS[name](base)


@pytest.mark.parametrize("kind", ["SFT", "DPO", "KTO", "ORPO", "Reward", "GRPO", "RLOO"])
def test_the_argument_parsers_read_each_configuration(kind):
    classes = (getattr(trl, f"{kind}Config"), trl.ModelConfig, trl.ScriptArguments, trl.DatasetMixtureConfig)
    line = ["--use_peft", "--lora_r", "4", "--fairlead_settings", '{"seed": 1}']
    args, model, *_ = HfArgumentParser(classes).parse_args_into_dataclasses(line)
    assert args.fairlead_settings == {"seed": 1} and trl.get_peft_config(model).r == 4
    Path("config.yaml").write_text("lora_r: 2\nlearning_rate: 1e-3\n")
    args, model, *_ = trl.TrlParser(classes).parse_args_and_config([*line, "--config", "config.yaml"])
    assert (args.learning_rate, model.lora_r) == (1e-3, 4)
