"""Tests of `evaluate` for policies and reward models: metrics, output files, references and errors."""

import itertools
import json
import math
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.evaluation.conftest import DEMONSTRATIONS, PAIRS, PROMPTS, Runs, settings
from transformers import AutoModelForCausalLM, AutoTokenizer

from fairlead.errors import ConfigError, ModelError, RunError
from fairlead.evaluation import evaluate, preferred
from fairlead.evaluation.responses import SampledRun
from fairlead.models import precision
from fairlead.models.loading import load
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.rewards.reward_model import ModelReward
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.run.train import train
from fairlead.types import Prompt, Rollout

SAMPLING: dict[str, Any] = {"max_new_tokens": 6, "num_prompts": 5, "num_samples": 2}


def count_letters(outputs: Sequence[str], **_: Any) -> list[float]:
    return [float(len(output)) for output in outputs]


def names_the_word(outputs: Sequence[str], word: Sequence[str], **_: Any) -> list[float]:
    return [float(each in output) for output, each in zip(outputs, word, strict=True)]


@pytest.fixture
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to an empty working directory, which receives the results of models that are not runs."""
    folder = tmp_path / "here"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


def copy_plain_model(run: Path, folder: Path) -> Path:
    """Copy the model of a run without the metadata files that Fairlead adds."""
    shutil.copytree(run / "model", folder, ignore=shutil.ignore_patterns("fairlead.json", "README.md"))
    return folder


def read_evaluation(run: Path) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    folder = run / "evaluation"
    lines = (folder / "responses.jsonl").read_text("utf-8").split("\n")
    return json.loads((folder / "metrics.json").read_text("utf-8")), [json.loads(line) for line in lines if line]


@torch.no_grad()
def sum_of_logprobs(model: Any, rollout: Rollout, temperature: float) -> float:
    ids = torch.tensor([[*rollout.prompt_ids, *rollout.response_ids]])
    logprobs = (model(ids).logits[0, :-1] / temperature).log_softmax(-1).gather(1, ids[0, 1:, None])
    return float(logprobs[-len(rollout.response_ids) :].sum())


def test_a_run_compared_with_itself_has_zero_kl_and_a_win_rate_of_one_half(runs: Runs):
    results = evaluate(
        [runs.reference], prompts=PROMPTS, scores={"letters": count_letters}, reference=runs.reference, **SAMPLING
    )
    metrics = results["reference"]
    assert metrics["kl"]["mean"] == pytest.approx(0.0, abs=1e-5)
    assert metrics["win_rate"] == {"mean": 0.5, "low": 0.5, "high": 0.5, "n": 5}


def test_equal_responses_tie_although_their_scores_round_differently(runs: Runs, working_directory: Path, monkeypatch):
    combined, calls = ModelReward._combine, itertools.count()
    monkeypatch.setattr(ModelReward, "_combine", lambda *args: combined(*args) + 1e-6 * next(calls))
    twin = shutil.copytree(runs.reference, working_directory / "twin")
    results = evaluate(
        [twin], prompts=PROMPTS, scores={"score": str(runs.reward)}, reference=runs.reference, **SAMPLING
    )
    assert results["twin"]["win_rate"]["mean"] == 0.5


def test_adapters_on_one_base_model_load_its_weights_once(runs: Runs, tmp_path: Path, monkeypatch):
    base = shutil.copytree(runs.reference, tmp_path / "base")  # No other test has loaded this copy.
    options = {"model.path": str(base), "model.adapter": {"rank": 4}}
    policy, reward = (
        train({"algorithm": name}, settings(tmp_path, name, **options), data=PAIRS) for name in ("dpo", "reward")
    )
    # In float32, the policy's adapter would be merged into a copy of its own.
    monkeypatch.setattr(precision, "has_fast_bf16", lambda _: True)
    read_model, reads = load.read_model, []
    monkeypatch.setattr(load, "read_model", lambda *args, **kwargs: reads.append(args) or read_model(*args, **kwargs))
    evaluate(policy, prompts=PROMPTS, reward=reward.path, **SAMPLING)
    assert len(reads) == 1


def test_generation_batch_size_limits_the_responses_sampled_together(runs: Runs, monkeypatch):
    step, sizes = SlotDecoder.step, []
    monkeypatch.setattr(SlotDecoder, "step", lambda *arguments: sizes.append(len(arguments[1])) or step(*arguments))
    evaluate([runs.policy], prompts=PROMPTS, generation_batch_size=3, **SAMPLING)
    assert max(sizes) == 3
    with pytest.raises(ConfigError, match="generation_batch_size must be at least 1, got 0"):
        evaluate([runs.policy], prompts=PROMPTS, generation_batch_size=0)


@pytest.mark.sample("policy")
@pytest.mark.parametrize("kind", ["policy", "adapted"])
def test_the_kl_matches_the_log_ratio_from_transformers(kind: str, runs: Runs, monkeypatch: pytest.MonkeyPatch):
    run = getattr(runs, kind)
    rollouts: list[Rollout] = []
    generate = NativeSampler.generate

    def keep(*args: Any, **options: Any) -> list[Rollout]:
        rollouts[:] = generate(*args, **options)
        return rollouts

    monkeypatch.setattr(NativeSampler, "generate", keep)
    evaluate([run], prompts=PROMPTS, reference=runs.reference, temperature=0.7, num_prompts=5, max_new_tokens=6)
    ours, theirs = (AutoModelForCausalLM.from_pretrained(each / "model") for each in (run, runs.reference))
    for row, rollout in zip(read_evaluation(run)[1], rollouts, strict=True):
        ratio = sum_of_logprobs(ours, rollout, 0.7) - sum_of_logprobs(theirs, rollout, 0.7)
        assert row["kl"] == pytest.approx(ratio, abs=1e-4)
        assert abs(ratio) > 1e-3


def test_files_are_written_as_documented(runs: Runs):
    results = evaluate(
        [runs.policy],
        prompts=PROMPTS,
        demonstrations=DEMONSTRATIONS,
        scores={"letters": count_letters, "word": names_the_word, "score": str(runs.reward)},
        reference=runs.reference,
        **SAMPLING,
    )
    metrics, responses = read_evaluation(runs.policy)
    assert metrics["run"] == "policy"
    assert metrics["reference"] == "reference"
    assert (metrics["prompts"], metrics["draws"]) == (5, 2)
    sampling = {"max_new_tokens": 6, "temperature": 1.0, "top_k": 0, "top_p": 1.0}
    sampling |= {"min_new_tokens": 0, "shortest_limit": None, "stop": []}
    assert metrics["sampling"] == sampling
    assert metrics["metrics"] == results["policy"]
    names = {
        "letters",
        "word",
        "score",
        "length",
        "finished",
        "distinct_1",
        "distinct_2",
        "kl",
        "win_rate",
        "lc_win_rate",
        "perplexity",
    }
    assert set(results["policy"]) == names
    for name, estimate in results["policy"].items():
        assert set(estimate) == {"mean", "low", "high", "n"}
        assert estimate["low"] <= estimate["mean"] <= estimate["high"], name
        assert estimate["n"] == (len(DEMONSTRATIONS) if name == "perplexity" else 5)
    assert [(row["prompt"], row["draw"]) for row in responses] == [
        (row["prompt"], draw) for row in PROMPTS[:5] for draw in (0, 1)
    ]
    for row in responses:
        assert set(row) == {"prompt", "draw", "response", "length", "finished", "kl", "scores"}
        assert row["scores"]["letters"] == len(row["response"])
    for name in ("letters", "word", "score"):
        mean = sum(row["scores"][name] for row in responses) / len(responses)
        assert results["policy"][name]["mean"] == pytest.approx(mean)
    assert results["policy"]["kl"]["mean"] == pytest.approx(sum(row["kl"] for row in responses) / len(responses))


def test_win_rate_compares_the_responses_to_the_same_prompts(runs: Runs):
    both = [runs.policy, runs.reference]
    results = evaluate(both, prompts=PROMPTS, scores={"letters": count_letters}, reference=runs.reference, **SAMPLING)
    ours, theirs = ([row["scores"]["letters"] for row in read_evaluation(run)[1]] for run in both)
    wins = [(a > b) + 0.5 * (a == b) for i in range(0, 10, 2) for a in ours[i : i + 2] for b in theirs[i : i + 2]]
    assert results["policy"]["win_rate"]["mean"] == pytest.approx(sum(wins) / len(wins))


def test_best_of_n_is_selected_by_one_score_and_measured_by_all(runs: Runs):
    """The best of four samples has a higher selection score than the reference, close to the expected maximum."""
    scores = {"letters": count_letters, "word": names_the_word}
    kwargs = {"prompts": PROMPTS, "scores": scores, "reference": runs.reference, "num_prompts": 12, "max_new_tokens": 6}
    results = evaluate([runs.reference], best_of=4, best_by="letters", num_samples=4, **kwargs)
    folder = runs.reference / "evaluation"
    rows = [json.loads(line) for line in (folder / "best_of_4.jsonl").read_text("utf-8").splitlines()]
    best, others = results["best_of_4"], [row["scores"]["letters"] for row in read_evaluation(runs.reference)[1]]
    assert [row["prompt"] for row in rows] == [row["prompt"] for row in PROMPTS]
    assert best["letters"]["mean"] == pytest.approx(sum(row["scores"]["letters"] for row in rows) / 12)
    expected = sum(max(others[i : i + 4]) for i in range(0, 48, 4)) / 12  # An estimate from independent samples.
    assert best["letters"]["mean"] == pytest.approx(expected, rel=0.3)
    assert best["letters"]["mean"] > results["reference"]["letters"]["mean"] and best["win_rate"]["mean"] > 0.6
    assert best["kl"]["mean"] == pytest.approx(math.log(4) - 3 / 4)
    saved = json.loads((folder / "best_of_4.json").read_text("utf-8"))
    assert (saved["metrics"], saved["best_of"], saved["best_by"]) == (best, 4, "letters")


def test_the_best_of_n_needs_a_reference_prompts_and_a_score(runs: Runs):
    kwargs = {"prompts": PROMPTS, "scores": {"letters": count_letters}, "reference": runs.reference}
    for missing in ({"best_of": 1}, {"reference": None}, {"scores": {}}):
        with pytest.raises(ConfigError, match="needs a reference, prompts and a reward"):
            evaluate([runs.policy], **{**kwargs, "best_of": 4, **missing})
    with pytest.raises(ConfigError, match="best_by='word' is not one of the rewards"):
        evaluate([runs.policy], best_of=4, best_by="word", **kwargs)


def test_sampling_depends_only_on_the_seed(runs: Runs):
    def responses(seed: int) -> list[str]:
        evaluate([runs.policy], prompts=PROMPTS, seed=seed, **SAMPLING)
        return [row["response"] for row in read_evaluation(runs.policy)[1]]

    first = responses(1)
    assert responses(1) == first
    assert responses(2) != first
    assert first[0::2] != first[1::2]  # The two samples of a prompt differ.


def test_the_perplexity_of_the_responses_matches_transformers(runs: Runs):
    results = evaluate([runs.reference], demonstrations=DEMONSTRATIONS)
    model = AutoModelForCausalLM.from_pretrained(runs.reference / "model")
    tokenizer = AutoTokenizer.from_pretrained(runs.reference / "model")
    nats, tokens = 0.0, 0
    for row in DEMONSTRATIONS:
        prompt = tokenizer(f"Question: {row['prompt']}\n\nAnswer:").input_ids
        response = [*tokenizer(f" {row['response']}").input_ids, tokenizer.eos_token_id]
        rollout = Rollout(Prompt(row["prompt"]), tuple(prompt), tuple(response), (), True, row["response"])
        nats, tokens = nats - sum_of_logprobs(model, rollout, 1.0), tokens + len(response)
    assert results["reference"]["perplexity"]["mean"] == pytest.approx(math.exp(nats / tokens), rel=1e-4)
    assert set(results["reference"]) == {"perplexity"}


def test_a_policy_is_evaluated_in_its_training_precision(runs: Runs, monkeypatch: pytest.MonkeyPatch):
    """Matmuls with float32 weights run in bfloat16 if the device has fast bfloat16 support."""
    exact = evaluate([runs.reference], demonstrations=DEMONSTRATIONS)["reference"]["perplexity"]["mean"]
    monkeypatch.setattr(precision, "has_fast_bf16", lambda _: True)
    half = evaluate([runs.reference], demonstrations=DEMONSTRATIONS)["reference"]["perplexity"]["mean"]
    assert half != exact and half == pytest.approx(exact, rel=1e-2)


def test_a_reward_model_is_measured_on_pairs(runs: Runs):
    swapped = [{**row, "chosen": row["rejected"], "rejected": row["chosen"]} for row in PAIRS[:3]]
    right = evaluate([runs.reward], pairs=PAIRS)["reward"]
    assert right["accuracy"]["mean"] == 1.0  # The model learns to prefer "Yes, ..." to "No." in 20 steps.
    assert right["length_accuracy"]["mean"] == 1.0
    wrong = evaluate([runs.reward], pairs=[*PAIRS[3:], *swapped])["reward"]
    assert wrong["accuracy"]["mean"] == pytest.approx(9 / 12)
    assert wrong["accuracy"]["n"] == 12
    metrics = json.loads((runs.reward / "evaluation" / "metrics.json").read_text("utf-8"))
    assert metrics["metrics"] == wrong
    assert metrics["pairs"] == 12


def test_the_held_out_split_of_a_prepared_folder_is_used(runs: Runs, tmp_path: Path):
    for name, rows in (("prompts", PROMPTS[:4]), ("heldout_prompts", PROMPTS[4:6])):
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")
    evaluate([runs.policy], prompts=tmp_path, max_new_tokens=2)
    assert [row["prompt"] for row in read_evaluation(runs.policy)[1]] == [row["prompt"] for row in PROMPTS[4:6]]


def test_a_prompt_too_long_for_one_run_is_dropped_for_all_and_counted(runs: Runs):
    rows = [{"prompt": "x " * 60}, *PROMPTS]
    evaluate([runs.policy], prompts=rows, reference=runs.reference, num_prompts=2, max_new_tokens=4)
    metrics, responses = read_evaluation(runs.policy)
    assert [row["prompt"] for row in responses] == [row["prompt"] for row in PROMPTS[:2]]
    assert metrics["data"]["prompts"] == {
        "read": 13,
        "kept": 12,
        "cut": 0,
        "dropped": {"prompt longer than 44 tokens": 1},
    }


def test_a_conversation_is_written_as_text(runs: Runs):
    turns = [{"role": "system", "content": "Be kind."}, {"role": "user", "content": "Tea?"}]
    evaluate([runs.policy], prompts=[{"prompt": turns}], max_new_tokens=2)
    assert read_evaluation(runs.policy)[1][0]["prompt"] == "system: Be kind.\n\nuser: Tea?"


def test_runs_with_the_same_name_are_distinguished_by_their_path(runs: Runs, tmp_path: Path):
    copy = tmp_path / "policy"
    shutil.copytree(runs.policy, copy)
    results = evaluate([runs.policy, copy, runs.policy], prompts=PROMPTS, **SAMPLING)
    assert list(results) == [str(runs.policy), str(copy)]
    assert results[str(copy)] == results[str(runs.policy)]


def test_models_with_different_tokenizers_are_compared_without_the_kl(runs: Runs, tmp_path: Path):
    messages: list[str] = []
    results = evaluate(
        [runs.stranger],
        prompts=PROMPTS,
        scores={"letters": count_letters},
        reference=runs.reference,
        say=messages.append,
        **SAMPLING,
    )
    assert "kl" not in results["stranger"] and results["stranger"]["win_rate"]["n"] == 5
    note = "no KL between stranger and reference: their tokenizers differ (270 and 280 tokens)"
    assert read_evaluation(runs.stranger)[0]["notes"] == [note]
    assert note in messages


def test_each_model_is_prompted_with_its_own_template(runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A model without a template uses the template of the run that it is compared with."""
    models = [copy_plain_model(runs.reference, tmp_path / name) for name in ("other", "none")]
    (models[0] / "fairlead.json").write_text('{"template": "hh"}', "utf-8")
    (models[1] / "chat_template.jinja").unlink()
    prompts: list[str] = []
    generate = NativeSampler.generate

    def keep(self: Any, *args: Any, **options: Any) -> list[Rollout]:
        rollouts = generate(self, *args, **options)
        prompts.append(self.renderer.tokenizer.decode(rollouts[0].prompt_ids).strip())
        return rollouts

    monkeypatch.setattr(NativeSampler, "generate", keep)
    for model in models:
        evaluate([runs.policy], prompts=PROMPTS, reference=model, num_prompts=2, max_new_tokens=3)
        notes = read_evaluation(runs.policy)[0].get("notes", [])
        assert notes == [
            "policy is prompted in its own template (question-answer), other in its own (hh); KL is computed for "
            "both in the template of policy"
        ] * (model.name == "other")
    ours = "Question: Do you like tea?\n\nAnswer:"
    assert prompts == ["Human: Do you like tea?\n\nAssistant:", ours, ours, ours]


def test_results_of_a_model_outside_a_run_are_written_to_a_separate_folder(
    runs: Runs, tmp_path: Path, working_directory: Path
):
    model = copy_plain_model(runs.reference, tmp_path / "models" / "mine")
    before = sorted(model.iterdir())
    messages: list[str] = []
    metrics = evaluate([model], prompts=DEMONSTRATIONS, say=messages.append, **SAMPLING)["mine"]
    assert set(metrics) == {"length", "finished", "distinct_1", "distinct_2", "perplexity"}
    assert sorted(model.iterdir()) == before
    folder = working_directory / "runs" / "evaluated" / "mine"
    assert json.loads((folder / "evaluation" / "metrics.json").read_text("utf-8"))["metrics"] == metrics
    assert messages == [f"{model} is not a run, so its results are in runs/evaluated/mine"]
    evaluate([model], prompts=PROMPTS, out=tmp_path / "there", say=messages.append, **SAMPLING)
    assert len(read_evaluation(tmp_path / "there" / "mine")[1]) == 10


def test_a_run_stores_the_responses_of_its_reference(runs: Runs, working_directory: Path):
    model = runs.reference / "model"  # The model folder of a run resolves to the run.
    results = evaluate([runs.policy], prompts=PROMPTS, reference=model, **SAMPLING)
    assert list(results) == ["reference", "policy"]
    evaluate([runs.reference], prompts=PROMPTS, **SAMPLING)
    stored = [
        json.loads(line) for line in (runs.policy / "evaluation" / "reference.jsonl").read_text("utf-8").splitlines()
    ]
    assert stored == read_evaluation(runs.reference)[1]
    metadata = json.loads((runs.policy / "evaluation" / "reference.json").read_text("utf-8"))
    assert (metadata["run"], metadata["model"], metadata["metrics"]) == (
        "reference",
        str(runs.reference),
        results["reference"],
    )
    evaluate([runs.policy], prompts=PROMPTS, **SAMPLING)
    assert not (runs.policy / "evaluation" / "reference.json").exists()  # The stale file is removed.


@pytest.mark.slow
def test_the_reference_beginning_resolves_to_the_common_starting_model(runs: Runs):
    messages: list[str] = []
    options: dict[str, Any] = {"prompts": PROMPTS, "reference": "beginning", "say": messages.append, **SAMPLING}
    assert list(evaluate([runs.policy, runs.adapted], **options)) == ["reference", "policy", "adapted"]
    assert messages == [f"compared with {runs.reference}, the model that training started from"]
    assert list(evaluate([runs.policy, runs.reference], **options)) == ["policy", "reference"]
    assert "kl" not in evaluate([runs.reference], **options)["reference"]  # It started from random weights.


def test_without_data_a_run_is_evaluated_on_its_held_out_split(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.chdir(tmp_path)
    data = Path("pairs.jsonl")
    data.write_text("".join(json.dumps(row) + "\n" for row in PAIRS), "utf-8")
    more = {"model.path": str(runs.reference), "data.path": str(data), "data.eval_fraction": 0.4, "train.steps": 1}
    run = train({"algorithm": "dpo"}, settings(tmp_path, "own", **more)).path
    kept = json.loads((run / "manifest.json").read_text("utf-8"))["data"]["eval"]["kept"]
    monkeypatch.chdir("/")  # The recipe's paths must resolve from any working directory.
    results = evaluate([run], max_new_tokens=3)["own"]
    assert 0 < kept < len(PAIRS) and results["length"]["n"] == results["perplexity"]["n"] == kept
    with pytest.raises(ConfigError, match="none was given, and no run has held-out data"):
        evaluate([runs.policy])


def test_a_reward_model_cannot_be_the_reference(runs: Runs):
    with pytest.raises(ModelError, match="the reference must be a policy, but reward is a reward model"):
        evaluate([runs.policy], prompts=PROMPTS, reference=runs.reward)


def test_a_missing_run_is_reported(tmp_path: Path):
    with pytest.raises(RunError, match="nowhere is not a run"):
        evaluate([tmp_path / "nowhere"], prompts=PROMPTS)


def test_an_unfinished_run_is_reported_with_the_resume_command(runs: Runs, tmp_path: Path):
    shutil.copy(runs.policy / "recipe.yaml", tmp_path)
    with pytest.raises(RunError, match=f"has not finished.*\n.*fairlead resume {tmp_path}"):
        evaluate([tmp_path], prompts=PROMPTS)


def test_nothing_to_measure_is_an_error(runs: Runs):
    with pytest.raises(ConfigError, match="a policy needs prompts or demonstrations"):
        evaluate([runs.policy], pairs=PAIRS)
    with pytest.raises(ConfigError, match="a reward needs pairs"):
        evaluate([runs.reward], prompts=PROMPTS)


def test_a_score_cannot_take_the_name_of_a_metric(runs: Runs):
    with pytest.raises(ConfigError, match="name of a metric: kl"):
        evaluate([runs.policy], prompts=PROMPTS, scores={"kl": count_letters})


def test_an_unknown_win_score_is_rejected_with_the_closest_match(runs: Runs):
    with pytest.raises(ConfigError, match="did you mean 'letters'"):
        evaluate([runs.policy], prompts=PROMPTS, scores={"letters": count_letters}, win_score="leters")


def test_max_new_tokens_that_leave_no_room_for_a_prompt_are_rejected(runs: Runs):
    with pytest.raises(ConfigError, match="leaves no room for a prompt and 48 new tokens"):
        evaluate([runs.policy], prompts=PROMPTS, max_new_tokens=48)


@torch.no_grad()
def test_a_policy_is_evaluated_on_pairs_by_its_implicit_reward(runs: Runs) -> None:
    """A pair is correct if the log-probability of the chosen response rose more than that of the rejected one."""

    def compute_gaps(run: Path) -> list[float]:
        model, tokenizer = (kind.from_pretrained(run / "model") for kind in (AutoModelForCausalLM, AutoTokenizer))
        results: list[float] = []
        for row in PAIRS:
            turns = [{"role": "user", "content": row["prompt"]}]
            prompt = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_dict=False)
            sums: list[float] = []
            for side in ("chosen", "rejected"):
                ids = [*prompt, *tokenizer(f" {row[side]}")["input_ids"], tokenizer.eos_token_id]
                logprobs = model(torch.tensor([ids])).logits[0, :-1].log_softmax(-1)
                sums.append(float(logprobs.gather(1, torch.tensor(ids[1:])[:, None])[len(prompt) - 1 :].sum()))
            results.append(sums[0] - sums[1])
        return results

    expected = [
        ours > theirs for ours, theirs in zip(compute_gaps(runs.policy), compute_gaps(runs.reference), strict=True)
    ]
    results = evaluate([runs.policy], pairs=PAIRS, reference=runs.reference)["policy"]
    assert results["rewards/accuracies"]["mean"] == pytest.approx(sum(expected) / len(expected))
    assert results["rewards/accuracies"]["n"] == len(PAIRS)


def test_the_reference_is_measured_on_pairs_once(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    measured: list[str] = []

    def record_call(sampled: SampledRun, *args: object) -> dict[int, float]:
        measured.append(sampled.run.name)
        return gaps(sampled, *args)

    gaps = preferred._compute_gaps
    monkeypatch.setattr(preferred, "_compute_gaps", record_call)
    results = evaluate([runs.policy, runs.adapted], pairs=PAIRS, reference=runs.reference)
    assert sorted(measured) == sorted([runs.policy.name, runs.adapted.name, runs.reference.name])
    alone = evaluate([runs.adapted], pairs=PAIRS, reference=runs.reference)
    assert results[runs.adapted.name]["rewards/accuracies"] == alone[runs.adapted.name]["rewards/accuracies"]
