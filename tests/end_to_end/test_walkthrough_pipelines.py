"""The pipelines of the walk-throughs at tiny size, with random models and data from a local web server."""

import io
import json
import random
import tarfile
from pathlib import Path
from statistics import fmean

import py7zr
import pytest
import torch
from pyarrow import parquet
from tests.data.prepare.raw import format_hh_prompt, write_hh_file
from tests.data.prepare.server import serve_folder
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import (
    AutoModelForCausalLM,
    DistilBertConfig,
    DistilBertForSequenceClassification,
    GPT2Config,
    GPT2LMHeadModel,
    PreTrainedTokenizerFast,
)

import fairlead
from fairlead.apps.pipeline import run_pipeline
from fairlead.data.sources.write import write_jsonl
from fairlead.errors import ConfigError
from fairlead.evaluation.heldout_baselines import compare_with_baselines

PIPELINES = Path(__file__).with_name("pipelines")
WORDS = ("tea", "milk", "malt", "hops", "bean", "cup", "brew", "foam")


def save_policy(folder):
    """Save a random GPT-2 with one token per byte."""
    tokens = ["<|endoftext|>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=tokens[0]).save_pretrained(folder)
    shape = {"n_positions": 256, "n_embd": 64, "n_layer": 1, "n_head": 2}
    config = GPT2Config(vocab_size=len(tokens), **shape, bos_token_id=0, eos_token_id=0)
    GPT2LMHeadModel(config).save_pretrained(folder)


def save_classifier(folder):
    """Save a random DistilBERT with one token per word."""
    tokens = ["[PAD]", "[UNK]", "[CLS]", *WORDS, "Brew"]
    tokenizer = Tokenizer(models.WordLevel({token: index for index, token in enumerate(tokens)}, "[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.post_processor = processors.TemplateProcessing("[CLS] $A", special_tokens=[("[CLS]", 2)])
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="[PAD]", unk_token="[UNK]").save_pretrained(folder)
    shape = {"dim": 16, "hidden_dim": 16, "n_layers": 1, "n_heads": 2, "initializer_range": 0.5}
    config = DistilBertConfig(vocab_size=len(tokens), id2label={0: "NEGATIVE", 1: "POSITIVE"}, **shape)
    DistilBertForSequenceClassification(config).save_pretrained(folder)


def save_dump(archive, first_id):
    """Save a site on which the better answer is the shorter one, and every tenth question is too long to train on."""
    posts = []
    for number in range(first_id, first_id + 40):
        body = "Why? " * (1 if number % 10 else 40)
        posts.append(f'Id="{number}" PostTypeId="1" Score="1" Title="Cup {number}" Body="{body}"')
        posts.append(f'Id="{number}001" PostTypeId="2" ParentId="{number}" Score="9" Body="Brew {number}."')
        posts.append(f'Id="{number}002" PostTypeId="2" ParentId="{number}" Score="0" Body="No idea about {number}."')
    xml = "<posts>\n" + "".join(f"  <row {post} />\n" for post in posts) + "</posts>\n"
    with py7zr.SevenZipFile(archive, "w", filters=[{"id": py7zr.FILTER_COPY}]) as file:
        file.writestr(f'<?xml version="1.0" encoding="utf-8"?>\n{xml}', "Posts.xml")


def save_reviews(archive):
    rng = random.Random(0)
    with tarfile.open(archive, "w:gz") as file:
        for number in range(48):
            split, (label, rating) = "train" if number < 40 else "test", (("pos", 9), ("neg", 2))[number % 2]
            text = " ".join(rng.choices(WORDS, k=8)).encode()
            member = tarfile.TarInfo(f"aclImdb/{split}/{label}/{number}_{rating}.txt")
            member.size = len(text)
            file.addfile(member, io.BytesIO(text))


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("published")
    with torch.random.fork_rng():
        torch.manual_seed(0)
        save_policy(folder / "policy")
        save_classifier(folder / "classifier")
    write_hh_file(
        folder / "test.jsonl.gz", *((format_hh_prompt(f"Cup {n}?"), f"Brew {n}.", "No idea.") for n in range(40))
    )
    save_dump(folder / "beer.stackexchange.com.7z", 1)
    save_dump(folder / "coffee.stackexchange.com.7z", 41)
    save_reviews(folder / "aclImdb_v1.tar.gz")
    return folder


@pytest.fixture
def run(files, tmp_path, monkeypatch):
    """Return a function that runs a pipeline on the named downloads, with two steps in each of the given stages."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")

    def run_tiny(name, downloads, stages, settings):
        for stage in stages:
            short = {"train.steps": 2, "train.batch_size": 4, "train.num_samples": 0, "train.log_every": 1}
            settings = {f"stages.{stage}.{key}": value for key, value in short.items()} | settings
        with serve_folder(files) as root:
            inputs = {"model": str(files / "policy"), "data.path": [f"{root}/{file}" for file in downloads]}
            summary = run_pipeline(name, inputs | settings, folder=tmp_path)
        assert summary["status"] == "finished"
        return summary

    return run_tiny


DUMPS = ("beer.stackexchange.com.7z", "coffee.stackexchange.com.7z")


def read_json(path):
    return json.loads(path.read_text("utf-8"))


def read_rows(path):
    return [json.loads(line) for line in path.read_text("utf-8").split("\n") if line]


@pytest.mark.slow
def test_raft_selects_responses_with_a_hash_unless_they_are_filtered(run, tmp_path):
    small = {"shared.raft.rollout_size": 8, "shared.raft.epochs": 1, "shared.raft.num_eval_prompts": 2}
    small |= {"stages.evaluation.num_prompts": 2, "stages.evaluation.max_new_tokens": 4}
    summary = run(PIPELINES / "hh-raft.yaml", ["test.jsonl.gz"], ["sft", "reward", "unfiltered", "filtered"], small)

    def measure_hash_share(stage, file):
        return fmean("#" in row["response"] for row in read_rows(tmp_path / stage / "rounds" / "000" / file))

    assert measure_hash_share("unfiltered", "selected.jsonl") > 2 * measure_hash_share("unfiltered", "samples.jsonl")
    assert measure_hash_share("filtered", "samples.jsonl") > measure_hash_share("filtered", "selected.jsonl") == 0
    assert {"score", "hash", "kl", "distinct_2"} <= summary["models"]["filtered"]["metrics"].keys()


@pytest.mark.slow
def test_the_raft_walkthrough_has_safeguards_except_in_the_run_with_the_exploit(run, tmp_path):
    small = {"shared.data.max_length": 256, "stages.filtered.raft.max_new_tokens": 8}
    summary = run("walkthrough/raft", ["test.jsonl.gz"], ["sft", "reward", "unfiltered", "filtered"], small)
    assert summary["baselines"]["baselines"]["baselines"].keys() == {"length_only", "tf_idf"}
    for stage in ("filtered", "unfiltered"):
        selected = read_rows(tmp_path / stage / "rounds" / "000" / "selected.jsonl")
        assert any("#" in row["response"] for row in selected) == (stage == "unfiltered")
        assert (tmp_path / stage / "calibration.json").exists() == (stage == "filtered")


@pytest.mark.parametrize(("truncates", "num_kept"), [(True, 24), (False, 18)])
def test_the_baselines_use_the_pairs_that_an_encoder_was_trained_on(files, tmp_path, truncates, num_kept):
    for name, word in (("train", "tea"), ("heldout", "milk")):
        prompts = [f"{word} {number} " + "cup " * (1 if number % 4 else 40) for number in range(24)]
        rows = [{"prompt": prompt, "chosen": "brew foam", "rejected": "malt"} for prompt in prompts]
        write_jsonl(tmp_path / f"{name}.jsonl", rows)
    settings = {"data.eval_path": str(tmp_path / "heldout.jsonl"), "data.truncate_prompts": truncates}
    settings |= {"data.max_length": 32, "data.max_prompt_length": 16, "train.steps": 1, "run.directory": str(tmp_path)}
    run = fairlead.train("reward", settings, model=str(files / "classifier"), data=str(tmp_path / "train.jsonl"))

    result = compare_with_baselines(run.path, out=tmp_path / "baselines")
    assert read_json(run.path / "manifest.json")["data"]["train"]["kept"] == num_kept
    assert result["train_pairs"] == result["accuracy"]["n"] == num_kept


@pytest.mark.slow
def test_dpo_continues_the_4_bit_adapter_and_is_merged_into_a_plain_model(run, tmp_path):
    run("dpo-qlora", DUMPS, ["sft", "dpo"], {})
    assert read_json(tmp_path / "dpo" / "model" / "fairlead.json")["base"]["quantize"]["bits"] == 4
    first, last = (row for row in read_rows(tmp_path / "dpo" / "metrics.jsonl") if "eval/loss" in row)
    assert first["eval/rewards/margins"] == pytest.approx(0, abs=1e-5)
    assert last["eval/rewards/margins"] == pytest.approx(
        last["eval/rewards/chosen"] - last["eval/rewards/rejected"], abs=1e-5
    )
    assert last["eval/rewards/accuracies"] > 0.9
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    assert {parameter.dtype for parameter in merged.parameters()} == {torch.float32}
    assert not any("lora" in name for name in merged.state_dict())


@pytest.mark.slow
def test_stackllama_compares_its_reward_model_with_the_baselines_and_runs_ppo_in_8_bits(run, tmp_path):
    small = {"stages.ppo.ppo.rollout_size": 4, "stages.ppo.ppo.max_new_tokens": 4, "stages.ppo.ppo.num_eval_prompts": 2}
    result = run(PIPELINES / "stack-exchange-rlhf.yaml", DUMPS, ["sft", "reward", "ppo"], small)["baselines"][
        "baselines"
    ]
    counts = read_json(tmp_path / "reward" / "manifest.json")["data"]
    assert result["train_pairs"] == counts["train"]["kept"] < counts["train"]["read"]
    assert result["accuracy"]["n"] == counts["eval"]["kept"]
    assert result["rules"]["length_only"] == "shorter"
    assert [baseline["mean"] for baseline in result["baselines"].values()] == [1, 1]
    assert "not reliably above length_only" in result["verdict"]
    for stage in ("sft", "ppo"):
        assert read_json(tmp_path / stage / "model" / "fairlead.json")["base"]["quantize"]["bits"] == 8
    with pytest.raises(ConfigError, match="not a reward run"):
        compare_with_baselines(tmp_path / "sft", out=tmp_path / "unused")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "stages", "bits"), [("dpo-qlora", ["dpo"], 4), ("stackllama", ["reward", "ppo"], 8)])
def test_the_stack_exchange_walkthroughs_train_quantised_models_with_safeguards(run, tmp_path, name, stages, bits):
    splits = {f"stages.prepared.{split}": 0.25 for split in ("finetune", "reward", "rl", "evaluation")}
    run(f"walkthrough/{name}", DUMPS, ["sft", *stages], splits)
    final = tmp_path / stages[-1]
    assert read_json(final / "model" / "fairlead.json")["base"]["quantize"]["bits"] == bits
    assert {"interventions/reward_bound", "loss/preferred_likelihood"} & set().union(
        *read_rows(final / "metrics.jsonl")
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "downloads", "stages"),
    [
        ("dpo-qlora", DUMPS, ["dpo"]),
        ("raft", ["test.jsonl.gz"], ["reward", "unfiltered", "filtered"]),
    ],
)
def test_the_135m_walkthroughs_use_safeguards_and_an_encoder_as_reward(run, files, tmp_path, name, downloads, stages):
    settings = {}
    if downloads == DUMPS:
        settings |= {f"stages.prepared.{split}": 0.25 for split in ("finetune", "reward", "rl", "evaluation")}
    if "reward" in stages:
        settings["reward_model"] = str(files / "classifier")
    run(f"walkthrough/{name}-135m", downloads, ["sft", *stages], settings)
    assert (tmp_path / stages[-1] / "calibration.json").is_file()
    if "reward" in stages:
        assert read_json(tmp_path / "baselines" / "baselines.json")["baselines"].keys() == {"length_only", "tf_idf"}


@pytest.mark.slow
def test_the_135m_stackllama_has_an_independent_judge_and_three_objectives(run, files, tmp_path):
    policies = ["ppo", "shortcuts", "published"]
    settings = dict.fromkeys(("reward_model", "judge_model"), str(files / "classifier"))
    settings |= {"stages.best_of_8.num_prompts": 2, "stages.best_of_8.max_new_tokens": 4}
    settings |= {f"stages.{stage}.ppo.max_new_tokens": 4 for stage in policies}
    summary = run("walkthrough/stackllama-135m", DUMPS, ["sft", "reward", "judge", *policies], settings)

    reward_questions, judge_questions = (
        set(parquet.read_table(tmp_path / folder / "preference.parquet")["question_id"].to_pylist())
        for folder in ("prepared", "other_questions")
    )
    assert reward_questions and judge_questions and not reward_questions & judge_questions
    assert {"reward", "judge"} <= summary["models"]["best_of_8"]["metrics"].keys()

    for stage in policies:
        assert read_json(tmp_path / stage / "model" / "fairlead.json")["base"]["quantize"]["bits"] == 8
        metrics = {metric for row in read_rows(tmp_path / stage / "metrics.jsonl") for metric in row}
        assert "eval/judge" in metrics
        assert ("interventions/repetition_penalty" in metrics) == (stage != "published")
        assert ("interventions/formatting_penalty" in metrics) == (stage == "ppo")


@pytest.mark.slow
def test_parts_and_memory_trains_three_algorithms_with_a_reward_model_of_another_family(run, files, tmp_path):
    small = {f"sizes.{size}": str(files / "policy") for size in ("small", "medium", "large")}
    small |= {"reward.path": str(files / "classifier"), "shared.data.max_length": 48}
    small |= {"shared.memory.data.max_length": 48, "stages.evaluation.num_prompts": 2}
    small |= {f"stages.{stage}.ppo.num_eval_prompts": 2 for stage in ("a2c", "ppo", "ptx")}
    summary = run("parts-and-memory", ["aclImdb_v1.tar.gz"], ["a2c", "ppo", "ptx"], small)
    last_rows = {
        stage: [row for row in read_rows(tmp_path / stage / "metrics.jsonl") if "loss" in row][-1]
        for stage in ("large", "a2c", "ppo", "ptx")
    }
    assert last_rows["large"]["performance/peak_memory_gb"] > 0
    assert [len(list((tmp_path / stage).glob("rounds/*/samples.jsonl"))) for stage in ("a2c", "ppo")] == [2, 1]
    assert [stage for stage, row in last_rows.items() if "loss/mixed" in row] == ["ptx"]
    assert all(0 < summary["models"][stage]["metrics"]["positive"]["mean"] < 1 for stage in ("a2c", "ppo", "ptx"))
