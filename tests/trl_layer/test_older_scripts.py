"""The arguments and helpers of earlier versions of TRL keep their meaning."""

import re
import textwrap
from pathlib import Path

import peft
import pytest
import torch
from datasets import Dataset
from tests.scripted import PLAIN
from tests.trl_layer.cases import COMMON, DIALOGUES, STRINGS, build_trainer, list_losses
from transformers import AutoModelForCausalLM, AutoTokenizer

from fairlead import FairleadError, trl
from fairlead.errors import ConfigError
from fairlead.models.loading.quantize import keep_weight_layout

IDS = torch.arange(5, 15)[None]
SHORT = COMMON | {"max_steps": 3}
TEXTS = Dataset.from_list([{"body": f"Q: {n}? A: {n + 1}. Q: More? A: No."} for n in range(12)])


def decode_labels(trainer, index=0):
    return trainer.tokenizer.decode([each for each in trainer.train_dataset[index]["labels"] if each != -100])


def test_older_arguments_train_as_the_fields_that_replaced_them(base):
    args = trl.TrainingArguments("old", **SHORT, warmup_ratio=0.3, overwrite_output_dir=True, logging_dir="logs")
    older = trl.DPOTrainer(base, None, args=args, beta=0.7, loss_type="hinge", max_length=14, train_dataset=STRINGS)
    args = trl.DPOConfig("new", **SHORT, warmup_steps=1, beta=0.7, loss_type=["hinge"], max_length=14)
    newer = trl.DPOTrainer(base, args=args, train_dataset=STRINGS)
    older.train()
    newer.train()
    assert list_losses(older) == list_losses(newer) and list_losses(older)[0] == pytest.approx(1)


def test_the_older_packing_cuts_one_stream_into_equal_pieces(base):
    trainer = trl.SFTTrainer(base, train_dataset=TEXTS, dataset_text_field="body", packing=True, max_seq_length=25)
    pieces = list(trainer.train_dataset["input_ids"])
    assert set(map(len, pieces[:-1])) == {25}
    assert "".join(map(trainer.tokenizer.decode, pieces)) == "".join(f"{text}<|end|>" for text in TEXTS["body"])
    constant = trl.ConstantLengthDataset(trainer.tokenizer, TEXTS, "body", seq_length=25)
    assert [piece["input_ids"].tolist() for piece in constant] == pieces[:-1]


@pytest.mark.parametrize(("instruction", "expected"), [(None, " No.<|end|>"), ("Q:", " 1.  No.<|end|>")])
def test_the_collator_labels_only_the_responses_of_a_formatted_batch(base, instruction, expected):
    collator = trl.DataCollatorForCompletionOnlyLM("A:", instruction, tokenizer=AutoTokenizer.from_pretrained(base))
    trainer = trl.SFTTrainer(base, None, collator, TEXTS, formatting_func=lambda batch: list(batch["body"]))
    assert decode_labels(trainer) == expected

    trainer.data_collator = trl.DataCollatorForCompletionOnlyLM("Answer:", tokenizer=trainer.tokenizer)
    with pytest.raises(FairleadError, match="no token has a label"):
        trainer.train()


def test_each_assistant_turn_is_trained_as_a_template_writes_it_when_it_is_the_last(base):
    tokenizer = AutoTokenizer.from_pretrained(base)
    thinking = "{% if loop.last and m.role == 'assistant' %}<think></think>{% endif %}"
    tokenizer.chat_template = PLAIN.replace("{{ m.content }}", thinking + "{{ m.content }}")
    args = trl.SFTConfig(assistant_only_loss=True)
    trainer = trl.SFTTrainer(base, args, train_dataset=Dataset.from_list(DIALOGUES[:1]), tokenizer=tokenizer)
    assert [decode_labels(trainer, index) for index in (0, 1)] == [
        f"<think></think> {text}<|end|>" for text in ("yes", "no 0")
    ]


def test_a_packed_stream_is_read_as_far_as_its_steps_need(base):
    stream = ({"text": f"row {n:03}"} for n in range(999))
    options = {"packing": True, "max_steps": 2}
    build_trainer(trl, "SFT text", base, "out", options, train_dataset=stream).train()
    assert next(stream)["text"] in ("row 024", "row 025")  # Two steps have four packs of three rows.


def test_an_adapter_on_a_model_with_a_new_chat_format_reloads(base):
    model, tokenizer = trl.setup_chat_format(
        AutoModelForCausalLM.from_pretrained(base), AutoTokenizer.from_pretrained(base)
    )
    config = peft.LoraConfig(task_type="CAUSAL_LM")
    rows = Dataset.from_list(DIALOGUES)
    trainer = trl.SFTTrainer(model, trl.SFTConfig("out", **SHORT), None, rows, tokenizer=tokenizer, peft_config=config)
    assert decode_labels(trainer).startswith("<|im_start|>user\nCount 0:<|im_end|>\n<|im_start|>assistant\n yes")
    trainer.train()
    trainer.save_model()
    assert trainer.model.active_peft_config.base_model_name_or_path == base
    torch.testing.assert_close(
        peft.AutoPeftModelForCausalLM.from_pretrained("out")(IDS).logits, trainer.model(IDS).logits
    )


@pytest.mark.slow
def test_dpo_continues_a_quantised_adapter_as_in_the_write_up_on_llama_2(base):
    shared = {
        "tokenizer": AutoTokenizer.from_pretrained(base),
        "peft_config": peft.LoraConfig(lora_dropout=0.05, task_type="CAUSAL_LM"),
    }
    quantised = trl.AutoModelForCausalLM.from_pretrained(base, load_in_4bit=True, use_auth_token=True)
    texts = TEXTS.rename_column("body", "text")
    sft = trl.SFTTrainer(
        quantised,
        trl.TrainingArguments("sft", **SHORT),
        None,
        texts,
        texts,
        packing=True,
        max_seq_length=None,
        **shared,
    )
    sft.train()
    sft.save_model()

    def load(folder, **options):
        return trl.AutoPeftModelForCausalLM.from_pretrained(
            folder, torch_dtype=torch.float16, load_in_4bit=True, **options
        )

    shared |= {"args": trl.TrainingArguments("dpo", **SHORT), "train_dataset": STRINGS[4:], "eval_dataset": STRINGS[:4]}
    dpo = trl.DPOTrainer(load("sft", is_trainable=True), load("sft"), beta=0.1, **shared)
    dpo.train()
    dpo.save_model()
    assert dpo.evaluate()["eval_loss"] < list_losses(dpo)[0] == pytest.approx(0.6931, abs=1e-3)

    saved = load("dpo")
    keep_weight_layout(saved)  # On some CPUs, bitsandbytes would switch to a kernel that fails on so narrow a model.
    torch.testing.assert_close(saved(IDS).logits, dpo.model(IDS).logits)


@pytest.mark.slow
def test_the_call_that_replaces_the_ppo_loop_runs(base):
    with pytest.raises(FairleadError) as caught:
        trl.PPOConfig(batch_size=8)
    code = textwrap.dedent("\n".join(re.findall("(?m)^    .*", caught.value.hint)))
    names = {"model_name": base, "dataset": STRINGS, "score": len}
    exec(code.replace("settings = {", 'settings = {"train.steps": 1,').replace("128", "32"), names)
    assert names["result"].summary["steps"] == 1


@pytest.mark.parametrize("flag", ["bf16", "group_by_length", "overwrite_output_dir"])
def test_a_boolean_flag_needs_no_value(flag):
    arguments = ["--output_dir", "out", f"--{flag}", "--use_cpu"]
    (config,) = trl.TrlParser(trl.SFTConfig).parse_args_into_dataclasses(arguments)
    assert getattr(config, flag) is True


def test_a_function_that_is_not_called_and_columns_that_are_not_read_are_named(base):
    rows = [{"input_ids": IDS[0].tolist(), "author": "Ada"}] * 8
    trl.SFTTrainer(base, trl.SFTConfig("out", **SHORT), train_dataset=rows, formatting_func=str).train()
    log = next(Path("out").rglob("train.log")).read_text()
    assert "formatting_func is not called" in log
    assert "columns not used: author" in log


@pytest.mark.parametrize("value", ["auto", "8"])
def test_pad_to_multiple_of_takes_what_trl_takes_on_a_command_line(value):
    (config,) = trl.TrlParser(trl.SFTConfig).parse_args_into_dataclasses(["--pad_to_multiple_of", value])
    assert str(config.pad_to_multiple_of) == value


@pytest.mark.parametrize("name", ["AsyncGRPOTrainer", "AsyncGRPOConfig"])
def test_async_grpo_can_be_imported_and_names_its_replacement(name):
    with pytest.raises(ConfigError, match=r"grpo\.sample_ahead"):
        getattr(trl, name)()
