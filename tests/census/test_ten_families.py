"""Tests that the ten most used model families pass every stage and match transformers and peft."""

import pytest
import torch
import transformers
from safetensors.torch import load_file

import fairlead
from fairlead.inference.chat.session import ChatSession
from fairlead.models.architecture import has_builtin_classifier
from fairlead.models.merge import merge
from fairlead.rollout.rewards import open_model
from fairlead.training.checkpointer import Checkpointer
from tests.census.check import CPU, compare_policy, load_plain, read_fallbacks, train
from tests.census.models import TEN_FAMILIES, save_checkpoint

FAST = {"optim.learning_rate": 1e-3}
HYBRIDS = ("qwen3_5", "lfm2", "granitemoehybrid")
MULTIMODAL = ("qwen3_5", "gemma3", "gemma4", "mistral3")


@pytest.fixture(scope="module", params=TEN_FAMILIES)
def family_folder(request, tmp_path_factory):
    """A folder, named after the family, with a base model, an SFT run and a reward run."""
    folder = tmp_path_factory.mktemp("family") / request.param
    save_checkpoint(request.param, folder / "base")
    (folder / "base" / "preprocessor_config.json").write_text('{"do_resize": true}')
    train("sft", folder / "base", folder / "sft", FAST)
    train("reward", folder / "base", folder / "reward", FAST)
    return folder


def build_online_settings(algorithm, reward):
    settings = {"reward": str(reward), "max_new_tokens": 4, "rollout_size": 4, "num_samples": 2}
    return FAST | {f"{algorithm}.{name}": value for name, value in settings.items()}


@pytest.mark.sample("lfm2")
def test_dpo_continues_sft_and_merges(family_folder):
    run = train("dpo", family_folder / "sft", family_folder / "dpo", FAST).path
    assert read_fallbacks(run).keys() <= {"memory_trace"}
    merge(run, family_folder / "merged")
    merged = load_plain(family_folder.name, family_folder / "merged")
    compare_policy(run, load_plain(family_folder.name, family_folder / "base", run / "model"), merged)
    if family_folder.name in MULTIMODAL:
        assert_keeps_vision_tower(family_folder, family_folder / "merged")


def assert_keeps_vision_tower(family_folder, folder):
    before, after = (load_plain(family_folder.name, path).state_dict() for path in (family_folder / "base", folder))
    tower = [name for name in before if "vis" in name]
    assert tower and all(torch.equal(before[name], after[name]) for name in tower)
    assert (folder / "preprocessor_config.json").is_file()


@torch.no_grad()
def compute_plain_score(folder, ids):
    config = transformers.AutoConfig.from_pretrained(folder)
    if has_builtin_classifier(config):
        return float(transformers.AutoModelForSequenceClassification.from_pretrained(folder)(ids).logits)
    hidden = transformers.AutoModel.from_pretrained(folder)(ids, use_cache=False).last_hidden_state[0, -1]
    return float(load_file(folder / "model.safetensors")["score.weight"] @ hidden)


@pytest.mark.slow
def test_a_merged_reward_model_can_be_fully_fine_tuned(family_folder):
    texts = [("Hi", "Hello!"), ("Which bird is small?", "No.")]
    merge(family_folder / "reward", family_folder / "reward-merged")
    train(
        "reward",
        family_folder / "reward-merged",
        family_folder / "full",
        {"model.adapter": None, "optim.learning_rate": 1e-12},
    )
    reward = open_model(str(family_folder / "reward"), device=CPU)
    expected = [compute_plain_score(family_folder / "full" / "model", torch.tensor([ids])) for ids in reward.ids(texts)]
    for name in ("reward", "reward-merged", "full"):
        assert open_model(str(family_folder / name), device=CPU).score(texts) == pytest.approx(expected, abs=1e-4)


@pytest.mark.sample("lfm2-grpo")
@pytest.mark.parametrize("algorithm", ["grpo", "raft"])
def test_online_algorithms_sample_what_they_train_on(family_folder, algorithm):
    result = train(
        algorithm,
        family_folder / "sft",
        family_folder / algorithm,
        build_online_settings(algorithm, family_folder / "reward"),
    )
    assert "joined_decoding" not in read_fallbacks(result.path)
    if algorithm == "grpo":  # It trains all weights.
        assert result.summary["metrics"]["rollout/sampler_difference"]["mean"] < 1e-4
        compare_policy(result.path, load_plain(family_folder.name, result.path / "model"))
        if family_folder.name in MULTIMODAL:
            assert_keeps_vision_tower(family_folder, result.path / "model")
    else:
        compare_policy(result.path, load_plain(family_folder.name, family_folder / "base", result.path / "model"))


@pytest.mark.slow
def test_ppo_resumes_bit_for_bit_and_can_be_evaluated_and_chatted_with(family_folder, monkeypatch):
    settings = build_online_settings("ppo", family_folder / "reward") | {
        "optim.learning_rate": "auto",
        "train.steps": 3,
    }
    uninterrupted = train("ppo", family_folder / "sft", family_folder / "whole", settings).path
    after_step = Checkpointer.after_step

    def interrupt(self, progress):
        self.stop_reason = "SIGINT"
        after_step(self, progress)

    with monkeypatch.context() as patch, pytest.raises(fairlead.errors.Interrupted):
        patch.setattr(Checkpointer, "after_step", interrupt)
        train("ppo", family_folder / "sft", family_folder / "ppo", settings)
    run = train("ppo", family_folder / "sft", family_folder / "ppo", settings).path
    assert len({(path / "model" / "adapter_model.safetensors").read_bytes() for path in (run, uninterrupted)}) == 1

    fairlead.evaluate([run], prompts=str(family_folder / "ppo.jsonl"), max_new_tokens=4)
    assert len((run / "evaluation" / "responses.jsonl").read_text().splitlines()) == 4
    with ChatSession(str(run), CPU).ready() as speaker:
        speaker.turns.append({"role": "user", "content": "Hi"})
        *_, answer = speaker.answer({"temperature": 0}, 4, seed=0)
    plain = load_plain(family_folder.name, family_folder / "base", run / "model")
    expected = plain.generate(input_ids=torch.tensor([answer.prompt_ids]), max_new_tokens=4, do_sample=False)
    assert answer.ids == expected[0, len(answer.prompt_ids) :].tolist()


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"model.quantize": "4bit"},
        {"model.dtype": "bfloat16", "model.gradient_checkpointing": True},
        {"grpo.engine": "generate", "model.adapter.last_n_layers": 1},
    ],
    ids=["4bit", "bf16", "generate"],
)
def test_common_settings_keep_the_fast_paths_and_merge(family_folder, settings, tmp_path):
    settings = {"model.adapter.rank": 4, **build_online_settings("grpo", family_folder / "reward"), **settings}
    run = train("grpo", family_folder / "base", tmp_path / "run", settings).path
    assert read_fallbacks(run).keys() <= read_fallbacks(family_folder / "sft").keys()
    assert merge(run, tmp_path / "merged")["verification"]["largest"] < 1e-4
    if family_folder.name in MULTIMODAL:
        assert_keeps_vision_tower(family_folder, tmp_path / "merged")
