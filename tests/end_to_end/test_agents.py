"""Runs with an agent: the guide's example, every entry point, resuming, servers, two ranks and outside packages."""

import itertools
import json
import os
import re
import subprocess
import threading
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
import torch
from tests.episodes import DIALOGUE, QUIET, TEMPLATE, ask, read_rows, read_weights, user
from tests.evaluation.judges import serve_mock_judge
from tests.inference.serving.servers import free_port, start_server
from tests.ranks import launch_ranks
from tests.scripted import END, PLAIN, add_calls, save_scripted_model
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli.verbs import app
from fairlead.apps.conformance.table_server import run_table_server
from fairlead.apps.conformance.tasks import Partner, talk_to_partner
from fairlead.apps.studio.responses import read_responses
from fairlead.data.sources import write_jsonl
from fairlead.errors import ConfigError, TrainingError
from fairlead.models.loading.scratch import train_tokenizer
from fairlead.ops.sampling import stream_key
from fairlead.results.report.ending import format_run_summary

pytestmark = pytest.mark.whole_runs
ROOT = Path(__file__).parents[2]
PACKAGES = ROOT / ".venv-beside/agents/bin"
needs_packages = pytest.mark.skipif(not (PACKAGES / "openenv").exists(), reason="OpenEnv is not here: make test-envs")
ROWS = [{"prompt": prompt, "number": number} for number, prompt in enumerate(DIALOGUE.prompts * 6)]


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    return DIALOGUE.save(tmp_path_factory.mktemp("start"))


def train(algorithm, start, folder, settings=(), **objects):
    own = {"max_new_tokens": 4} | ({} if algorithm == "distill" else {"rollout_size": 2, "num_samples": 4})
    common = QUIET | {"run.directory": str(folder), "data.max_length": 6, "train.steps": 4, "train.save_every": 1}
    common |= {"train.check_prompts": 0, "data.eval_fraction": 0, "train.num_samples": 0, "train.batch_size": 2}
    common |= {f"{algorithm}.{name}": value for name, value in own.items()}
    return fairlead.train(algorithm, common | dict(settings), model=start, data=ROWS, **objects).path


def rewrite(row, url, key):
    """The second call sees only the last word of the first reply."""
    note = ask(url, key, [user(row["prompt"])], max_tokens=2).content
    answer = ask(url, key, [user(f"b {note[-1:]}")], max_tokens=2).content
    return answer.count("a") + 0.5 * note.count("b")


def test_an_agent_gives_the_weights_of_the_built_in_episodes(start, tmp_path):
    built_in = train("grpo", start, tmp_path / "built-in", environment_factory=Partner, reward=DIALOGUE.score)
    agent = train("grpo", start, tmp_path / "agent", agent=talk_to_partner, reward=DIALOGUE.score)
    torch.testing.assert_close(read_weights(agent), read_weights(built_in), rtol=0, atol=1e-6)
    assert all(row["grad_norm"] > 0 for row in read_rows(agent / "metrics.jsonl") if row["step"] == 1)


@pytest.mark.sample("grpo", "ppo")
@pytest.mark.parametrize("algorithm", ["grpo", "rloo", "reinforce", "ppo", "raft", "distill"])
def test_an_interrupted_run_with_branches_resumes_bit_exactly(algorithm, start, tmp_path):
    def interrupt(event):
        if event.step == 3:
            raise KeyboardInterrupt

    settings = {"distill.teacher": str(DIALOGUE.save(tmp_path / "teacher", seed=1))} if algorithm == "distill" else {}
    whole = train(algorithm, start, tmp_path / "whole", settings, agent=rewrite)
    with pytest.raises(KeyboardInterrupt):
        train(algorithm, start, tmp_path / "parts", settings, agent=rewrite, callbacks=interrupt)
    resumed = train(algorithm, start, tmp_path / "parts", settings, agent=rewrite)
    torch.testing.assert_close(read_weights(resumed), read_weights(whole), rtol=0, atol=0)


def test_a_run_outlasts_a_few_crashes_stops_when_most_episodes_fail_and_then_resumes(start, tmp_path):
    numbers, state = itertools.count(), {"is_down": False}

    def solve(row, url, key):
        if state["is_down"] or next(numbers) % 4 == 0:
            raise OSError("the database is down")
        return rewrite(row, url, key)

    with pytest.raises(TrainingError, match="8 of 8 episodes of the agent failed: 8 agent_error"):
        train("grpo", start, tmp_path, agent=solve, callbacks=lambda event: state.update(is_down=event.step == 2))
    finished_rounds = {path: path.read_bytes() for path in tmp_path.glob("grpo/rounds/*/round.json")}

    state["is_down"] = False
    run = train("grpo", start, tmp_path, agent=solve)
    assert len(finished_rounds) == 2 and all(path.read_bytes() == old for path, old in finished_rounds.items())
    assert [row["episodes/agent_error"] for row in read_rows(run / "metrics.jsonl") if row["step"]] == [0.25] * 4


@pytest.mark.slow
def test_two_ranks_agree_with_one_and_wait_for_a_slow_agent(start, tmp_path):
    delays = iter([6.0])

    def solve(row, url, key):
        time.sleep(next(delays, 0.0) if os.environ["RANK"] == "1" else 0.0)
        return rewrite(row, url, key)

    one = train("grpo", start, tmp_path / "one", agent=rewrite)
    job = partial(train, "grpo", start, tmp_path / "two", {"train.timeout": "4s"}, agent=solve)
    first, _ = launch_ranks(2, tmp_path / "ranks", job)
    torch.testing.assert_close(read_weights(first), read_weights(one), rtol=0, atol=2e-5)


def test_a_reward_can_read_the_last_turn_of_an_episode_that_crashed_before_its_first_call(start, tmp_path):
    numbers = itertools.count()

    def solve(row, url, key):
        assert next(numbers) % 4
        ask(url, key, [user(row["prompt"])])

    def reward(prompts, completions, number, **_):
        return [len(turns[-1]["content"]) + each for turns, each in zip(completions, number, strict=True)]

    run = train("grpo", start, tmp_path, agent=solve, reward=reward)
    assert read_rows(run / "metrics.jsonl")[-1]["episodes/turns"] == 0.75


def test_a_setting_that_interprets_columns_is_refused(start, tmp_path):
    with pytest.raises(ConfigError, match=r"data\.columns has no effect"):
        train("grpo", start, tmp_path, {"data.columns": {"prompt": "number"}}, agent=rewrite)


# --- servers ----------------------------------------------------------------------------------------------------------


@contextmanager
def use_server(**options):
    with run_table_server(DIALOGUE) as url:
        own = {"engine": "vllm", "vllm_servers": [url], **options}
        yield {f"grpo.{name}": value for name, value in own.items()} | {"optim.learning_rate": 0.02}


def test_a_slow_episode_spans_training_steps_and_is_trained_on(start, tmp_path):
    numbers, trained_twice = itertools.count(), threading.Event()

    def solve(row, url, key, seed):
        ask(url, key, [user(row["prompt"])], max_tokens=1)
        is_in_third_round = seed == stream_key(0, "rollout", 2, "reset", 0)
        is_slow = is_in_third_round and next(numbers) == 0
        assert not is_slow or trained_twice.wait(60)
        return 10.0 * is_slow + ask(url, key, [user("b b")], max_tokens=3).content.count("a")

    def release(event):
        if event.step == 2:
            trained_twice.set()

    with use_server(sample_ahead=2) as settings:
        run = train("grpo", start, tmp_path, settings, agent=solve, callbacks=release)

    best_scores = [max(row["score"] for row in read_rows(path)) for path in sorted(run.glob("rounds/*/scored.jsonl"))]
    assert [score >= 10 for score in best_scores] == [False, False, True, False]
    metrics = [row for row in read_rows(run / "metrics.jsonl") if row["step"]]
    assert metrics[0]["rollout/sampler_difference"] < 1e-4 < metrics[2]["rollout/sampler_difference"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "players", [{"agent": talk_to_partner}, {"environment_factory": Partner}], ids=["agent", "environment"]
)
def test_two_ranks_sample_episodes_ahead(players, start, tmp_path):
    with use_server(sample_ahead=True) as settings:
        job = partial(train, "grpo", start, tmp_path / "two", settings, reward=DIALOGUE.score, **players)
        run, _ = launch_ranks(2, tmp_path / "ranks", job)
    assert [len(read_rows(path)) for path in Path(run).glob("rounds/*/scored.jsonl")] == [8] * 4


# --- tools ------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def clerk(tmp_path_factory):
    """A model that counts in half of its episodes, and otherwise guesses."""
    question = user("How many nuts are in stock?")
    call = {"type": "function", "function": {"name": "count", "arguments": {"item": "nuts"}}}
    turn = {"role": "assistant", "content": "", "tool_calls": [call]}
    counted = [question, turn, {"role": "tool", "content": "2"}, {"role": "assistant", "content": "2"}]
    episodes = [counted, [question, {"role": "assistant", "content": "none"}]] * 2
    rows = [{"messages": each, "tools": [{"type": "function", "function": {"name": "count"}}]} for each in episodes]

    text = f"tools user: {question['content']} assistant: <call>{json.dumps(call['function'])} none"
    tokenizer = train_tokenizer([text] * 20, 340, 256)
    tokenizer.chat_template = TEMPLATE
    scratch = {"hidden_size": 32, "num_layers": 1, "num_heads": 2, "vocab_size": 340, "context_length": 256}
    settings = QUIET | {"run.directory": str(tmp_path_factory.mktemp("clerk")), "optim.learning_rate": 2e-2}
    settings |= {"model.path": None, "model.adapter": None, "model.scratch": scratch, "train.steps": 150}
    settings |= {"data.max_length": 128, "data.eval_fraction": 0, "data.loss_on": "assistant"}
    return fairlead.train("sft", settings, tokenizer=tokenizer, data=rows).path


@pytest.fixture
def tasks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    write_jsonl(Path("tasks.jsonl"), [{"item": "nuts", "stock": {"nuts": 2, "bolts": n}} for n in range(150)])
    (agent,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/agents.md").read_text(), re.S)
    Path("my_agent.py").write_text(agent)


SHORT = ["grpo.max_new_tokens=48", "grpo.rollout_size=2", "optim.learning_rate=3e-3", "data.cache=none", "threads=1"]


def run_command(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def test_the_guides_agent_learns_to_call_its_tool_and_every_view_shows_its_episodes(clerk, tasks):
    agent = "my_agent:solve"
    settings = [f"model.path={clerk}", "data.path=tasks.jsonl", *SHORT, "train.steps=6", "grpo.eval_samples=2"]
    output = run_command("train", "grpo", *settings, f"grpo.agent={agent}")

    run = Path("runs/grpo")
    verdict = json.loads((run / "summary.json").read_text())["verdict"]
    assert verdict["change"]["low"] > 0 and "[call] count" in output
    episode = '[call] count({"item": "nuts"})\n[count] '
    assert episode in read_rows(run / "samples.jsonl")[-1]["response"]
    assert any(episode in row["response"] for row in read_responses(run, "rollouts")["rows"])

    run_command("evaluate", run, "--reference", "none")
    assert any('"role": "tool"' in path.read_text() for path in run.glob("evaluation/*.jsonl"))
    rows = [{"item": "nuts", "stock": {"nuts": 2}}]
    (row,) = fairlead.generate(run, rows, agent=agent, top_k=1, max_new_tokens=48)
    assert (row["response"], row["episode"]["score"], row["episode"]["calls"]) == ("2", 1.0, 1)


def judge_episodes(question):
    """Like a rubric that asks for a look-up. It adds a point for the first position, as real judges tend to."""
    episodes = re.findall(r"<response[^>]*>(.*?)</response>", question, re.S)
    ratings = [8 if '"role": "tool"' in episode else 2 for episode in episodes]
    if "Compare the" not in question:
        return str(ratings[0])
    return json.dumps({number: rating + (number == 1) for number, rating in enumerate(ratings, 1)})


def test_an_agent_without_a_score_learns_from_a_judge_that_ranks_its_episodes(clerk, tasks, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path.cwd()))
    code = "from my_agent import solve\ndef play(*arguments):\n    return {'correct': solve(*arguments)}"
    Path("unscored_agent.py").write_text(code)
    settings = [f"model.path={clerk}", "data.path=tasks.jsonl", *SHORT, "train.steps=6", "grpo.eval_samples=2"]
    with serve_mock_judge(judge_episodes) as (url, questions):
        reward = f"grpo.reward={{judge: '{url}', rubric: It looks the item up., rank: true}}"
        output = run_command("train", "grpo", *settings, "grpo.agent=unscored_agent:play", reward)

    metrics = read_rows(Path("runs/grpo/metrics.jsonl"))
    first, *_, last = [row["eval/agent/correct"] for row in metrics if "eval/agent/correct" in row]
    assert last > first + 0.3 and any("agent/correct" in row for row in metrics)
    assert json.loads(Path("runs/grpo/summary.json").read_text())["verdict"]["change"]["low"] > 0
    assert any("Compare the" in question and '{"name": "count"' in question for question in questions)
    assert "malformed calls" in output and "fairlead episodes runs/grpo" in output


def test_the_run_reports_what_went_wrong_and_one_command_shows_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    good, bad = '<call>{"name": "count", "arguments": {}}', '<call>{"name": '
    save_scripted_model("model", {"": {good: 0.5, bad: 0.5}}, add_calls(PLAIN))
    tools = [{"type": "function", "function": {"name": "count"}}]
    malformed, crashes = [], []

    def solve(row, url, key):
        malformed.append(not ask(url, key, [user("Count.")], tools=tools).tool_calls)
        crashes.append(row["n"] == 0)
        return {"score": 1 / row["n"], "size": 7}

    settings = QUIET | {"train.steps": 1, "data.eval_fraction": 0, "train.num_samples": 0, "train.check_prompts": 0}
    settings |= {"grpo.rollout_size": 4, "grpo.num_samples": 4, "grpo.max_new_tokens": 4, "train.safeguards": False}
    settings |= {"optim.learning_rate": 1e-5, "optim.kl_budget": None}
    run = fairlead.train("grpo", settings, model="model", data=[{"n": n} for n in range(4)], agent=solve).path

    assert len(malformed) == 16 and 0 < sum(malformed) < 16
    bad_calls, failed = (f"{sum(flags) / 16:.0%}" for flags in (malformed, crashes))
    assert f"malformed calls {bad_calls} -> {bad_calls}, failed episodes {failed} -> {failed}" in format_run_summary(
        run
    )
    shown = run_command("episodes", run, "--count", 2)
    assert "--- agent_error" in shown and "[error] ZeroDivisionError" in shown
    assert re.search(r"--- malformed_call, score [\d.]+, size 7\n\[user\] Count\.\n<call>\{\"name\":", shown)
    assert "has no round 5" in str(CliRunner().invoke(app, ["episodes", str(run), "--round", "5"]).exception)


def test_align_trains_an_agent(clerk, tasks):
    settings = [*SHORT, "train.steps=1", "grpo.eval_samples=1", "train.check_prompts=0"]
    result = fairlead.align(settings, model=clerk, data="tasks.jsonl", agent="my_agent:solve")
    assert (
        list(result.plan["stages"]) == ["grpo", "result", "report"] and result.summary["verdict"]["change"]["n"] == 30
    )
    with pytest.raises(ConfigError, match="method=dpo cannot be combined with an agent"):
        fairlead.align(["run.name=other"], model=clerk, data="tasks.jsonl", agent="my_agent:solve", method="dpo")


# --- outside packages -------------------------------------------------------------------------------------------------

OFFLINE = {"GRADIO_ANALYTICS_ENABLED": "False", "FASTMCP_CHECK_FOR_UPDATES": "off", "UV_OFFLINE": "1"}
OFFLINE |= {"OPENAI_AGENTS_DISABLE_TRACING": "1", "LANGSMITH_TRACING": "false", "OTEL_SDK_DISABLED": "true"}
OFFLINE |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}


def train_example(name, model, *settings):
    arguments = [f"model.path={model}", "data.path=tasks.jsonl", *SHORT, "train.steps=2", "data.eval_fraction=0"]
    arguments += [f"grpo.agent={ROOT}/examples/{name}.py:solve", *settings]
    command = [PACKAGES / "python", "-m", "fairlead", "train", "grpo", *arguments]
    subprocess.run(command, check=True, env=os.environ | OFFLINE | {"PYTHONPATH": str(ROOT / "src")})
    return read_rows(Path("runs/grpo/rounds/000/scored.jsonl"))


@pytest.mark.slow
@needs_packages
def test_an_agent_of_the_openai_agents_sdk_continues_its_row(clerk, tasks):
    rows = train_example("agent_with_sdk", clerk)
    with_calls = [row for row in rows if row["episode"]["calls"]]
    assert with_calls and any(row["score"] for row in with_calls)
    assert not any("branch" in message for row in rows for message in row["episode"]["messages"])
    assert not any(row["episode"]["ending"] == "agent_error" for row in rows)


@pytest.mark.slow
@needs_packages
@pytest.mark.parametrize("framework", ["agents_sdk", "langchain", "pydantic_ai", "smolagents"])
def test_an_agent_of_a_framework_trains_and_then_calls_the_served_model(framework, tmp_path, monkeypatch):
    """The model writes a few letters at random, so its calls and its JSON are valid only because they are enforced."""
    monkeypatch.chdir(tmp_path)
    letters = {'"': 0.3, "a": 0.3, "b": 0.3, END: 0.1}
    save_scripted_model("model", dict.fromkeys(["", '"', "a", "b"], letters), add_calls(PLAIN), context_length=16384)
    write_jsonl(Path("tasks.jsonl"), [{"item": "nuts"}, {"item": "bolts"}])

    def run_python(*arguments):
        variables = os.environ | OFFLINE | {"PYTHONPATH": str(ROOT / "src")}
        return subprocess.run(
            [PACKAGES / "python", *arguments], check=True, env=variables, stdout=subprocess.PIPE
        ).stdout

    agents = ROOT / "tests/end_to_end/framework_agents.py"
    settings = ["model.path=model", "data.path=tasks.jsonl", "data.max_length=16000", "data.eval_fraction=0"]
    settings += ["grpo.rollout_size=2", "grpo.num_samples=4", "grpo.max_new_tokens=6000", "train.steps=1"]
    settings += ["train.num_samples=0", "train.check_prompts=0", "train.safeguards=false", "train.retention=false"]
    run_python("-m", "fairlead", "train", "grpo", *settings, f"grpo.agent={agents}:with_{framework}")

    episodes = [row["episode"] for row in read_rows(Path("runs/grpo/rounds/000/scored.jsonl"))]
    assert [episode["ending"] for episode in episodes] == ["answered"] * 8
    assert not any(episode.get("malformed") for episode in episodes) and any(each.get("calls") for each in episodes)
    step = read_rows(Path("runs/grpo/metrics.jsonl"))[-1]
    assert step["grad_norm"] > 0 and step["rollout/sampler_difference"] < 1e-4

    with start_server(Path("runs/grpo"), tmp_path, tmp_path) as url:
        assert float(run_python(agents, framework, url, "secret").splitlines()[-1]) >= 0


@pytest.mark.slow
@needs_packages
def test_an_unchanged_environment_of_openenv_scores_the_episodes(clerk, tasks):
    variables = os.environ | OFFLINE
    subprocess.run([PACKAGES / "openenv", "init", "echo"], check=True, env=variables)
    port = free_port()
    write_jsonl(Path("tasks.jsonl"), [{"url": f"http://127.0.0.1:{port}", "seed": seed} for seed in range(20)])

    command = [PACKAGES / "python", "-m", "uvicorn", "server.app:app", "--port", str(port)]
    with subprocess.Popen(command, cwd="echo", env=variables, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("Uvicorn running" in line for line in server.stderr)
            threading.Thread(target=server.stderr.read, daemon=True).start()
            rows = train_example("agent_with_openenv", clerk, "grpo.agent_concurrency=1", "grpo.max_new_tokens=150")
        finally:
            server.terminate()

    answered = [row for row in rows if row["episode"]["ending"] == "answered"]
    assert len(answered) > len(rows) / 2
    for row in answered:  # The environment rewards each character, up to ten.
        replies = [each["content"] for each in row["episode"]["messages"] if each["role"] == "assistant"]
        assert row["score"] == pytest.approx(sum(min(len(reply) / 10, 1) for reply in replies))


@pytest.mark.slow
@needs_packages
def test_openenv_can_record_tokens_from_fairlead_serve(clerk, tmp_path):
    code = (
        "import sys; from openenv.core.harness.capture.validate_llm import validate_llm; "
        "report = validate_llm(sys.argv[1], 'sft', api_key='secret'); print(report); sys.exit(not report.trainable)"
    )
    with start_server(clerk, tmp_path, tmp_path) as url:
        assert subprocess.run([PACKAGES / "python", "-c", code, url], env=os.environ | OFFLINE).returncode == 0
