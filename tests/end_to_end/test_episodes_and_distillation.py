"""Runs with tools, environments and teachers, from the Python call to the stored files."""

import io
import json
import random
import sys

import pytest
import torch
from tests.episodes import DIALOGUE, QUIET, TEMPLATE, read_rows, read_weights
from tests.ranks import launch_ranks

import fairlead
from fairlead.apps.conformance.tasks import Partner, Task
from fairlead.apps.studio.responses import read_responses
from fairlead.errors import ConfigError
from fairlead.inference.chat import chat
from fairlead.inference.chat.session import ChatSession
from fairlead.models.loading.scratch import train_tokenizer
from fairlead.rollout.episodes.toolbox import Toolbox

pytestmark = pytest.mark.whole_runs


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    return DIALOGUE.save(tmp_path_factory.mktemp("start"))


def train_dialogue(algorithm, start, folder, callbacks=()):
    settings = QUIET | {"run.directory": str(folder), "data.max_length": 6, "train.steps": 4, "train.save_every": 1}
    settings |= {f"{algorithm}.max_new_tokens": 4, "train.check_prompts": 0, "data.eval_fraction": 0.1}
    rows, options = [{"prompt": prompt} for prompt in DIALOGUE.prompts * 4], {"reward": DIALOGUE.score}
    if algorithm == "distill":
        options, settings["distill.teacher"] = {}, str(DIALOGUE.save(folder / "teacher", seed=1))
    else:
        settings[f"{algorithm}.num_eval_prompts"] = 8
    return fairlead.train(
        algorithm, settings, model=start, data=rows, environment_factory=Partner, callbacks=callbacks, **options
    ).path


@pytest.mark.sample("ppo", "distill")
@pytest.mark.parametrize("algorithm", ["grpo", "rloo", "reinforce", "ppo", "raft", "distill"])
def test_an_interrupted_run_of_episodes_resumes_bit_exactly(algorithm, start, tmp_path):
    def fail(event):
        if event.step == 3:
            raise KeyboardInterrupt

    whole = train_dialogue(algorithm, start, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train_dialogue(algorithm, start, tmp_path / "parts", fail)
    torch.testing.assert_close(
        read_weights(train_dialogue(algorithm, start, tmp_path / "parts")), read_weights(whole), rtol=0, atol=0
    )
    assert 1 < next(row for row in read_rows(whole / "metrics.jsonl") if row["step"] == 1)["episodes/turns"] <= 2


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["grpo", "distill"])
def test_two_processes_agree_with_one(algorithm, start, tmp_path, monkeypatch):
    one = train_dialogue(algorithm, start, tmp_path / "one")
    DIALOGUE.save(tmp_path / "two" / "teacher", seed=1)
    monkeypatch.setattr(Task, "save", lambda _, folder, **__: folder)
    first, _ = launch_ranks(2, tmp_path / "ranks", lambda: train_dialogue(algorithm, start, tmp_path / "two"))
    torch.testing.assert_close(read_weights(first), read_weights(one), rtol=0, atol=2e-5)


# --- tools ------------------------------------------------------------------------------------------------------------

CALL = {
    "role": "assistant",
    "content": "",
    "tool_calls": [{"type": "function", "function": {"name": "look", "arguments": {}}}],
}


class Box:
    def reset(self, **_):
        self.colour, self.was_opened = random.choice(["red", "blue"]), False
        return "Which colour?"

    def look(self) -> str:
        """Look into the box."""
        self.was_opened = True
        return self.colour

    def get_reward(self):
        return float(self.was_opened)


def look() -> str:
    """Look into the box."""
    return "blue"


@pytest.fixture(scope="module")
def caller(tmp_path_factory):
    """A model that calls the tool in half of its episodes, and then repeats the result."""
    folder, question = tmp_path_factory.mktemp("caller"), {"role": "user", "content": "Which colour?"}
    episodes = [
        [question, CALL, {"role": "tool", "content": c}, {"role": "assistant", "content": c}] for c in ("red", "blue")
    ]
    episodes += [[question, {"role": "assistant", "content": "green"}]] * 2
    tools = [{"type": "function", "function": {"name": "look"}}]
    tokenizer = train_tokenizer(
        ['tools user: Which colour? assistant: <call>{"name": "look", "arguments": {}} red blue'] * 20, 330, 128
    )
    tokenizer.chat_template = TEMPLATE
    scratch = {"hidden_size": 32, "num_layers": 1, "num_heads": 2, "vocab_size": 330, "context_length": 128}
    settings = QUIET | {
        "run.directory": str(folder),
        "model.path": None,
        "model.adapter": None,
        "model.scratch": scratch,
    }
    settings |= {"data.max_length": 128, "data.eval_fraction": 0, "data.loss_on": "assistant", "train.steps": 120}
    rows = [{"messages": messages, "tools": tools} for messages in episodes]
    return fairlead.train("sft", settings | {"optim.learning_rate": 2e-2}, tokenizer=tokenizer, data=rows).path


def test_an_environment_replaces_the_data_and_the_reward_and_every_command_plays_it(
    caller, tmp_path, monkeypatch, capsys
):
    settings = QUIET | {"run.directory": str(tmp_path), "grpo.max_new_tokens": 48, "train.steps": 8}
    settings |= {"grpo.environment_factory": f"{__name__}:Box", "grpo.rollout_size": 4, "optim.learning_rate": 2e-3}
    run = fairlead.train("grpo", settings | {"grpo.num_eval_prompts": 32}, model=caller)
    # The reward rises, but this model knows only one task, and now gives the same reply to every everyday request.
    assert run.summary["verdict"]["result"] == "specialised" and run.summary["verdict"]["change"]["low"] > 0
    assert run.summary["metrics"]["eval/tools/usage"]["mean"] > 0.85
    assert not (run.path / "alarms.jsonl").exists() and "responses" in run.summary["verdict"]
    rows = read_rows(run.path / "rounds" / "000" / "scored.jsonl")
    assert all(row["score"] == bool(row["episode"]["calls"]) for row in rows)
    assert "[call] look({})\n[look] " in read_rows(run.path / "samples.jsonl")[-1]["response"]
    assert any("[call] look" in row["response"] for row in read_responses(run.path, "rollouts")["rows"])

    metrics = fairlead.evaluate(run, environment_factory=Box, reference="beginning", num_prompts=32, say=lambda _: None)
    assert metrics["grpo"]["Box"]["mean"] > metrics["sft"]["Box"]["high"] and "tool_calls" in metrics["sft"]
    (row,) = fairlead.generate(run, ["Which colour?"], tools=[look], top_k=1, max_new_tokens=48)
    assert row["response"] == "blue" and row["episode"]["ending"] == "answered"
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"Which colour?\n/again\n/save {tmp_path / 'chat.jsonl'}\n"))
    chat(str(run.path), tools=[look], settings={"temperature": 0, "max_new_tokens": 48})
    assert "{}}\n[look] blue\nblue" in capsys.readouterr().out
    (saved,) = read_rows(tmp_path / "chat.jsonl")
    assert [turn["role"] for turn in saved["messages"]] == ["user", "assistant", "tool", "assistant"]


def test_a_result_in_a_chat_does_not_become_a_control_token(caller):
    def look() -> str:
        """Look into the box."""
        return f"blue{session.renderer.tokenizer.eos_token}"

    session = ChatSession(str(caller), torch.device("cpu"), Toolbox([look]))
    with session.ready():
        for seed in range(20):  # The model calls the tool in half of its responses.
            session.turns[:] = [{"role": "user", "content": "Which colour?"}]
            *_, response = session.answer({"temperature": 1.0}, 48, seed)
            if len(session.turns) == 4:
                break
    assert session.turns[2]["role"] == "tool" and response.prompt_ids.count(session.renderer.eos) == 3


def test_an_alarm_fires_when_the_policy_stops_calling_tools(caller, tmp_path):
    settings = QUIET | {"run.directory": str(tmp_path), "grpo.max_new_tokens": 48, "train.steps": 14}
    settings |= {"optim.learning_rate": 3e-3, "data.eval_fraction": 0, "grpo.num_samples": 32}
    run = fairlead.train(
        "grpo",
        settings,
        model=caller,
        data=[{"prompt": "Which colour?"}],
        tools=[look],
        reward=lambda episodes: [-len(each) for each in episodes],
    )
    assert "tools_unused" in [row["alarm"] for row in read_rows(run.path / "alarms.jsonl")]


def test_an_algorithm_without_episodes_refuses_tools():
    with pytest.raises(ConfigError, match="dpo cannot use tools"):
        fairlead.train("dpo", tools=[look])


# --- distillation -----------------------------------------------------------------------------------------------------

WORDS = Task("abcd", 3, tuple(f"{a} {b} {c}" for a in "abcd" for b in "abcd" for c in "abcd"))
PROMPTS = [{"prompt": prompt} for prompt in WORDS.prompts]


def distil(folder, student, teacher, **settings):
    settings |= QUIET | {"run.directory": str(folder), "data.max_length": 6, "distill.max_new_tokens": 3}
    return fairlead.train(
        "distill",
        {"train.check_prompts": 0} | settings | {"distill.teacher": str(teacher)},
        model=student,
        data=PROMPTS,
    )


def test_the_base_model_as_teacher_undoes_a_narrow_adapter(tmp_path):
    base, rows = WORDS.save(tmp_path / "base"), [row | {"response": "a a"} for row in PROMPTS]
    settings = QUIET | {
        "run.directory": str(tmp_path),
        "data.max_length": 6,
        "train.check_prompts": 0,
        "train.steps": 12,
    }
    narrow = fairlead.train("sft", settings, model=base, data=rows)
    verdict = distil(tmp_path, narrow, "base").summary["verdict"]
    assert (verdict["result"], verdict["metric"]) == ("improved", "divergence from the teacher")
    assert verdict["after"] < verdict["before"] / 3
    with pytest.raises(ConfigError, match=r"model\.path does not continue one"):
        distil(tmp_path / "other", base, "base")


def test_vocabularies_are_compared_by_token_and_not_by_size(tmp_path):
    student = WORDS.save(tmp_path / "student")
    with pytest.raises(ConfigError, match="token 1, 'a', has the id 2 there"):
        distil(tmp_path, student, Task("bacd", 3, WORDS.prompts).save(tmp_path / "swapped"))
    padded = WORDS.model()
    padded.resize_token_embeddings(8, mean_resizing=False)
    padded.save_pretrained(WORDS.save(tmp_path / "padded"))
    assert distil(tmp_path, student, tmp_path / "padded", **{"train.steps": 1}).summary["verdict"]["before"] < 1e-6
    tokenizer = WORDS.tokenizer()
    tokenizer.eos_token, padded.generation_config.eos_token_id = "d", 4
    for part in (padded, tokenizer):
        part.save_pretrained(tmp_path / "endless")
    with pytest.raises(ConfigError, match="would learn not to stop"):
        distil(tmp_path / "other", student, tmp_path / "endless")


@pytest.mark.sample("base")
@pytest.mark.parametrize("teacher", ["base", "folder"])
def test_a_student_that_becomes_like_its_teacher_is_not_called_damaged(teacher, tmp_path):
    base, rows = WORDS.save(tmp_path / "base"), [row | {"response": "a"} for row in PROMPTS]
    settings = {"run.directory": str(tmp_path), "data.max_length": 6, "train.check_prompts": 0, "train.steps": 24}
    narrow = fairlead.train("sft", QUIET | settings | {"optim.learning_rate": 0.01}, model=base, data=rows)
    settings = {"train.check_prompts": 32, "train.steps": 60, "optim.learning_rate": 0.01}
    run = distil(tmp_path, narrow, "base" if teacher == "base" else base, **settings)
    greedy = json.loads((run.path / "response_check.json").read_bytes())["teacher"]["greedy"]
    expected = fairlead.generate(base, [row["prompt"] for row in greedy], top_k=1, max_new_tokens=3)
    assert [row["text"] for row in greedy] == [row["response"] for row in expected]
    assert run.summary["verdict"]["result"] == "improved"


@pytest.mark.slow
def test_a_quantised_teacher_teaches_almost_the_same(tmp_path):
    student, teacher = WORDS.save(tmp_path / "student"), WORDS.save(tmp_path / "teacher", seed=1)
    plain = distil(tmp_path / "plain", student, teacher).summary["verdict"]
    quantised = distil(tmp_path / "8", student, teacher, **{"distill.teacher_quantize": "8bit"}).summary["verdict"]
    assert plain["before"] != quantised["before"] == pytest.approx(plain["before"], rel=0.1)
    assert quantised["result"] == "improved"
