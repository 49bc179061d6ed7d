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
from fairlead.rollout.engines.slot_decoder import SlotDecoder
from fairlead.rollout.rewards.reward_model import ModelReward
from fairlead.run.train import train
from fairlead.types import Prompt, Rollout

SHORT: dict[str, Any] = {"max_new_tokens": 6, "num_prompts": 5, "draws": 2}


def letters(outputs: Sequence[str], **_: Any) -> list[float]:
    return [float(len(output)) for output in outputs]


def names_the_word(outputs: Sequence[str], word: Sequence[str], **_: Any) -> list[float]:
    return [float(each in output) for output, each in zip(outputs, word, strict=True)]


@pytest.fixture
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, where results go of models that are no runs."""
    folder = tmp_path / "here"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


def copied_model(run: Path, folder: Path) -> Path:
    """A run's model as anyone would save it, without what Fairlead writes beside it."""
    shutil.copytree(run / "model", folder, ignore=shutil.ignore_patterns("fairlead.json", "README.md"))
    return folder


def written(run: Path) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    folder = run / "evaluation"
    lines = (folder / "responses.jsonl").read_text("utf-8").split("\n")
    return json.loads((folder / "metrics.json").read_text("utf-8")), [json.loads(line) for line in lines if line]


@torch.no_grad()
def sum_of_logprobs(model: Any, rollout: Rollout, temperature: float) -> float:
    ids = torch.tensor([[*rollout.prompt_ids, *rollout.response_ids]])
    logprobs = (model(ids).logits[0, :-1] / temperature).log_softmax(-1).gather(1, ids[0, 1:, None])
    return float(logprobs[-len(rollout.response_ids) :].sum())


def test_a_run_against_itself_has_no_kl_and_wins_half(runs: Runs):
    found = evaluate([runs.reference], prompts=PROMPTS, scores={"letters": letters}, reference=runs.reference, **SHORT)
    metrics = found["reference"]
    assert metrics["kl"]["mean"] == pytest.approx(0.0, abs=1e-5)
    assert metrics["win_rate"] == {"mean": 0.5, "low": 0.5, "high": 0.5, "n": 5}


def test_equal_responses_tie_although_their_scores_round_differently(runs: Runs, in_folder: Path, monkeypatch):
    combined, calls = ModelReward._combine, itertools.count()
    monkeypatch.setattr(ModelReward, "_combine", lambda *given: combined(*given) + 1e-6 * next(calls))
    twin = shutil.copytree(runs.reference, in_folder / "twin")
    found = evaluate([twin], prompts=PROMPTS, scores={"score": str(runs.reward)}, reference=runs.reference, **SHORT)
    assert found["twin"]["win_rate"]["mean"] == 0.5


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
    evaluate(policy, prompts=PROMPTS, reward=reward.path, **SHORT)
    assert len(reads) == 1


def test_as_many_responses_are_sampled_together_as_asked(runs: Runs, monkeypatch):
    step, sizes = SlotDecoder.step, []
    monkeypatch.setattr(SlotDecoder, "step", lambda *arguments: sizes.append(len(arguments[1])) or step(*arguments))
    evaluate([runs.policy], prompts=PROMPTS, generation_batch_size=3, **SHORT)
    assert max(sizes) == 3
    with pytest.raises(ConfigError, match="generation_batch_size must be at least 1, got 0"):
        evaluate([runs.policy], prompts=PROMPTS, generation_batch_size=0)


@pytest.mark.parametrize("kind", ["policy", "adapted"])
def test_kl_is_the_log_ratio_that_transformers_gives(kind: str, runs: Runs, monkeypatch: pytest.MonkeyPatch):
    run = getattr(runs, kind)
    drawn: list[Rollout] = []
    generate = NativeSampler.generate

    def keep(*args: Any, **options: Any) -> list[Rollout]:
        drawn[:] = generate(*args, **options)
        return drawn

    monkeypatch.setattr(NativeSampler, "generate", keep)
    evaluate([run], prompts=PROMPTS, reference=runs.reference, temperature=0.7, num_prompts=5, max_new_tokens=6)
    ours, theirs = (AutoModelForCausalLM.from_pretrained(each / "model") for each in (run, runs.reference))
    for row, rollout in zip(written(run)[1], drawn, strict=True):
        ratio = sum_of_logprobs(ours, rollout, 0.7) - sum_of_logprobs(theirs, rollout, 0.7)
        assert row["kl"] == pytest.approx(ratio, abs=1e-4)
        assert abs(ratio) > 1e-3


def test_files_are_written_as_documented(runs: Runs):
    found = evaluate(
        [runs.policy],
        prompts=PROMPTS,
        demonstrations=DEMONSTRATIONS,
        scores={"letters": letters, "word": names_the_word, "score": str(runs.reward)},
        reference=runs.reference,
        **SHORT,
    )
    metrics, responses = written(runs.policy)
    assert metrics["run"] == "policy"
    assert metrics["reference"] == "reference"
    assert (metrics["prompts"], metrics["draws"]) == (5, 2)
    sampling = {"max_new_tokens": 6, "temperature": 1.0, "top_k": 0, "top_p": 1.0}
    sampling |= {"min_new_tokens": 0, "shortest_limit": None, "stop": []}
    assert metrics["sampling"] == sampling
    assert metrics["metrics"] == found["policy"]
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
    assert set(found["policy"]) == names
    for name, estimate in found["policy"].items():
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
        assert found["policy"][name]["mean"] == pytest.approx(mean)
    assert found["policy"]["kl"]["mean"] == pytest.approx(sum(row["kl"] for row in responses) / len(responses))


def test_win_rate_compares_the_responses_to_the_same_prompts(runs: Runs):
    both = [runs.policy, runs.reference]
    found = evaluate(both, prompts=PROMPTS, scores={"letters": letters}, reference=runs.reference, **SHORT)
    ours, theirs = ([row["scores"]["letters"] for row in written(run)[1]] for run in both)
    wins = [(a > b) + 0.5 * (a == b) for i in range(0, 10, 2) for a in ours[i : i + 2] for b in theirs[i : i + 2]]
    assert found["policy"]["win_rate"]["mean"] == pytest.approx(sum(wins) / len(wins))


def test_the_best_of_n_is_chosen_by_one_score_and_measured_by_all(runs: Runs):
    """The score of choice cannot be beaten by chance: it lies above the reference's by the spread of four draws."""
    scores = {"letters": letters, "word": names_the_word}
    given = {"prompts": PROMPTS, "scores": scores, "reference": runs.reference, "num_prompts": 12, "max_new_tokens": 6}
    found = evaluate([runs.reference], best_of=4, best_by="letters", draws=4, **given)
    folder = runs.reference / "evaluation"
    rows = [json.loads(line) for line in (folder / "best_of_4.jsonl").read_text("utf-8").splitlines()]
    best, others = found["best_of_4"], [row["scores"]["letters"] for row in written(runs.reference)[1]]
    assert [row["prompt"] for row in rows] == [row["prompt"] for row in PROMPTS]
    assert best["letters"]["mean"] == pytest.approx(sum(row["scores"]["letters"] for row in rows) / 12)
    expected = sum(max(others[i : i + 4]) for i in range(0, 48, 4)) / 12  # of four draws as independent of these
    assert best["letters"]["mean"] == pytest.approx(expected, rel=0.3)
    assert best["letters"]["mean"] > found["reference"]["letters"]["mean"] and best["win_rate"]["mean"] > 0.6
    assert best["kl"]["mean"] == pytest.approx(math.log(4) - 3 / 4)
    saved = json.loads((folder / "best_of_4.json").read_text("utf-8"))
    assert (saved["metrics"], saved["best_of"], saved["best_by"]) == (best, 4, "letters")


def test_the_best_of_n_needs_a_reference_prompts_and_a_score(runs: Runs):
    given = {"prompts": PROMPTS, "scores": {"letters": letters}, "reference": runs.reference}
    for lacking in ({"best_of": 1}, {"reference": None}, {"scores": {}}):
        with pytest.raises(ConfigError, match="needs a reference, prompts and a reward"):
            evaluate([runs.policy], **{**given, "best_of": 4, **lacking})
    with pytest.raises(ConfigError, match="best_by='word' is not one of the rewards"):
        evaluate([runs.policy], best_of=4, best_by="word", **given)


def test_the_seed_alone_decides_what_is_sampled(runs: Runs):
    def responses(seed: int) -> list[str]:
        evaluate([runs.policy], prompts=PROMPTS, seed=seed, **SHORT)
        return [row["response"] for row in written(runs.policy)[1]]

    first = responses(1)
    assert responses(1) == first
    assert responses(2) != first
    assert first[0::2] != first[1::2]  # the draws of a prompt differ


def test_perplexity_is_that_of_transformers_on_the_responses(runs: Runs):
    found = evaluate([runs.reference], demonstrations=DEMONSTRATIONS)
    model = AutoModelForCausalLM.from_pretrained(runs.reference / "model")
    tokenizer = AutoTokenizer.from_pretrained(runs.reference / "model")
    nats, tokens = 0.0, 0
    for row in DEMONSTRATIONS:
        prompt = tokenizer(f"Question: {row['prompt']}\n\nAnswer:").input_ids
        response = [*tokenizer(f" {row['response']}").input_ids, tokenizer.eos_token_id]
        rollout = Rollout(Prompt(row["prompt"]), tuple(prompt), tuple(response), (), True, row["response"])
        nats, tokens = nats - sum_of_logprobs(model, rollout, 1.0), tokens + len(response)
    assert found["reference"]["perplexity"]["mean"] == pytest.approx(math.exp(nats / tokens), rel=1e-4)
    assert set(found["reference"]) == {"perplexity"}


def test_a_policy_multiplies_in_the_type_of_its_training(runs: Runs, monkeypatch: pytest.MonkeyPatch):
    """fp32 weights in bfloat16, where a device is fast at it."""
    exact = evaluate([runs.reference], demonstrations=DEMONSTRATIONS)["reference"]["perplexity"]["mean"]
    monkeypatch.setattr(precision, "has_fast_bf16", lambda _: True)
    half = evaluate([runs.reference], demonstrations=DEMONSTRATIONS)["reference"]["perplexity"]["mean"]
    assert half != exact and half == pytest.approx(exact, rel=1e-2)


def test_a_reward_model_is_measured_on_pairs(runs: Runs):
    turned = [{**row, "chosen": row["rejected"], "rejected": row["chosen"]} for row in PAIRS[:3]]
    right = evaluate([runs.reward], pairs=PAIRS)["reward"]
    assert right["accuracy"]["mean"] == 1.0  # "No." against "Yes, ...": learned in 20 steps
    assert right["length_accuracy"]["mean"] == 1.0
    wrong = evaluate([runs.reward], pairs=[*PAIRS[3:], *turned])["reward"]
    assert wrong["accuracy"]["mean"] == pytest.approx(9 / 12)
    assert wrong["accuracy"]["n"] == 12
    metrics = json.loads((runs.reward / "evaluation" / "metrics.json").read_text("utf-8"))
    assert metrics["metrics"] == wrong
    assert metrics["pairs"] == 12


def test_a_prepared_folder_gives_its_held_out_part(runs: Runs, tmp_path: Path):
    for name, rows in (("prompts", PROMPTS[:4]), ("heldout_prompts", PROMPTS[4:6])):
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")
    evaluate([runs.policy], prompts=tmp_path, max_new_tokens=2)
    assert [row["prompt"] for row in written(runs.policy)[1]] == [row["prompt"] for row in PROMPTS[4:6]]


def test_a_prompt_too_long_for_one_run_is_asked_of_none_and_counted(runs: Runs):
    rows = [{"prompt": "x " * 60}, *PROMPTS]
    evaluate([runs.policy], prompts=rows, reference=runs.reference, num_prompts=2, max_new_tokens=4)
    metrics, responses = written(runs.policy)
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
    assert written(runs.policy)[1][0]["prompt"] == "system: Be kind.\n\nuser: Tea?"


def test_runs_of_one_name_are_told_apart_by_their_path(runs: Runs, tmp_path: Path):
    copy = tmp_path / "policy"
    shutil.copytree(runs.policy, copy)
    found = evaluate([runs.policy, copy, runs.policy], prompts=PROMPTS, **SHORT)
    assert list(found) == [str(runs.policy), str(copy)]
    assert found[str(copy)] == found[str(runs.policy)]


def test_models_of_different_tokenizers_are_compared_in_all_but_kl(runs: Runs, tmp_path: Path):
    said: list[str] = []
    found = evaluate(
        [runs.stranger],
        prompts=PROMPTS,
        scores={"letters": letters},
        reference=runs.reference,
        say=said.append,
        **SHORT,
    )
    assert "kl" not in found["stranger"] and found["stranger"]["win_rate"]["n"] == 5
    why = "no KL between stranger and reference: their tokenizers differ (270 and 280 tokens)"
    assert written(runs.stranger)[0]["notes"] == [why]
    assert why in said


def test_models_of_different_templates_are_each_asked_in_their_own(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """A model that knows none is asked as the run beside it."""
    models = [copied_model(runs.reference, tmp_path / name) for name in ("other", "none")]
    (models[0] / "fairlead.json").write_text('{"template": "hh"}', "utf-8")
    (models[1] / "chat_template.jinja").unlink()
    asked: list[str] = []
    generate = NativeSampler.generate

    def keep(self: Any, *args: Any, **options: Any) -> list[Rollout]:
        drawn = generate(self, *args, **options)
        asked.append(self._renderer.tokenizer.decode(drawn[0].prompt_ids).strip())
        return drawn

    monkeypatch.setattr(NativeSampler, "generate", keep)
    for model in models:
        evaluate([runs.policy], prompts=PROMPTS, reference=model, num_prompts=2, max_new_tokens=3)
        notes = written(runs.policy)[0].get("notes", [])
        assert notes == [
            "policy is prompted in its own template (question-answer), other in its own (hh); KL is computed for "
            "both in the template of policy"
        ] * (model.name == "other")
    ours = "Question: Do you like tea?\n\nAnswer:"
    assert asked == ["Human: Do you like tea?\n\nAssistant:", ours, ours, ours]


def test_a_model_that_is_no_run_keeps_its_folder_and_has_results_of_its_own(
    runs: Runs, tmp_path: Path, in_folder: Path
):
    model = copied_model(runs.reference, tmp_path / "models" / "mine")
    before = sorted(model.iterdir())
    said: list[str] = []
    found = evaluate([model], prompts=DEMONSTRATIONS, say=said.append, **SHORT)["mine"]
    assert set(found) == {"length", "finished", "distinct_1", "distinct_2", "perplexity"}
    assert sorted(model.iterdir()) == before
    place = in_folder / "runs" / "evaluated" / "mine"
    assert json.loads((place / "evaluation" / "metrics.json").read_text("utf-8"))["metrics"] == found
    assert said == [f"{model} is not a run, so its results are in runs/evaluated/mine"]
    evaluate([model], prompts=PROMPTS, out=tmp_path / "there", say=said.append, **SHORT)
    assert len(written(tmp_path / "there" / "mine")[1]) == 10


def test_a_run_keeps_the_answers_of_its_reference_beside_its_own(runs: Runs, in_folder: Path):
    model = runs.reference / "model"  # of a run: the run itself
    found = evaluate([runs.policy], prompts=PROMPTS, reference=model, **SHORT)
    assert list(found) == ["reference", "policy"]
    evaluate([runs.reference], prompts=PROMPTS, **SHORT)
    kept = [
        json.loads(line) for line in (runs.policy / "evaluation" / "reference.jsonl").read_text("utf-8").splitlines()
    ]
    assert kept == written(runs.reference)[1]
    about = json.loads((runs.policy / "evaluation" / "reference.json").read_text("utf-8"))
    assert (about["run"], about["model"], about["metrics"]) == ("reference", str(runs.reference), found["reference"])
    evaluate([runs.policy], prompts=PROMPTS, **SHORT)
    assert not (runs.policy / "evaluation" / "reference.json").exists()  # of another evaluation


def test_the_beginning_of_runs_is_the_model_that_all_go_back_to(runs: Runs):
    said: list[str] = []
    options: dict[str, Any] = {"prompts": PROMPTS, "reference": "beginning", "say": said.append, **SHORT}
    assert list(evaluate([runs.policy, runs.adapted], **options)) == ["reference", "policy", "adapted"]
    assert said == [f"compared with {runs.reference}, the model that training started from"]
    assert list(evaluate([runs.policy, runs.reference], **options)) == ["policy", "reference"]
    assert "kl" not in evaluate([runs.reference], **options)["reference"]  # it began from random weights


def test_without_data_a_run_is_measured_on_what_it_was_not_trained_on(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.chdir(tmp_path)
    data = Path("pairs.jsonl")
    data.write_text("".join(json.dumps(row) + "\n" for row in PAIRS), "utf-8")
    more = {"model.path": str(runs.reference), "data.path": str(data), "data.eval_fraction": 0.4, "train.steps": 1}
    run = train({"algorithm": "dpo"}, settings(tmp_path, "own", **more)).path
    kept = json.loads((run / "manifest.json").read_text("utf-8"))["data"]["eval"]["kept"]
    monkeypatch.chdir("/")  # the recipe's paths are found from the run
    found = evaluate([run], max_new_tokens=3)["own"]
    assert 0 < kept < len(PAIRS) and found["length"]["n"] == found["perplexity"]["n"] == kept
    with pytest.raises(ConfigError, match="none was given, and no run has held-out data"):
        evaluate([runs.policy])


def test_a_reward_model_is_no_reference(runs: Runs):
    with pytest.raises(ModelError, match="the reference must be a policy, but reward is a reward model"):
        evaluate([runs.policy], prompts=PROMPTS, reference=runs.reward)


def test_a_missing_run_is_named(tmp_path: Path):
    with pytest.raises(RunError, match="nowhere is not a run"):
        evaluate([tmp_path / "nowhere"], prompts=PROMPTS)


def test_an_unfinished_run_is_named_with_the_way_to_go_on(runs: Runs, tmp_path: Path):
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
        evaluate([runs.policy], prompts=PROMPTS, scores={"kl": letters})


def test_an_unknown_win_score_is_refused_with_the_nearest(runs: Runs):
    with pytest.raises(ConfigError, match="did you mean 'letters'"):
        evaluate([runs.policy], prompts=PROMPTS, scores={"letters": letters}, win_score="leters")


def test_more_new_tokens_than_the_model_has_room_for_are_refused(runs: Runs):
    with pytest.raises(ConfigError, match="leaves no room for a prompt and 48 new tokens"):
        evaluate([runs.policy], prompts=PROMPTS, max_new_tokens=48)


@torch.no_grad()
def test_a_policy_is_measured_on_pairs_by_the_reward_that_it_implies(runs: Runs) -> None:
    """The chosen response's log-probability must have grown by more than the rejected one's."""

    def gaps(run: Path) -> list[float]:
        model, tokenizer = (kind.from_pretrained(run / "model") for kind in (AutoModelForCausalLM, AutoTokenizer))
        found: list[float] = []
        for row in PAIRS:
            turns = [{"role": "user", "content": row["prompt"]}]
            prompt = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_dict=False)
            sums: list[float] = []
            for side in ("chosen", "rejected"):
                ids = [*prompt, *tokenizer(f" {row[side]}")["input_ids"], tokenizer.eos_token_id]
                logprobs = model(torch.tensor([ids])).logits[0, :-1].log_softmax(-1)
                sums.append(float(logprobs.gather(1, torch.tensor(ids[1:])[:, None])[len(prompt) - 1 :].sum()))
            found.append(sums[0] - sums[1])
        return found

    wanted = [ours > theirs for ours, theirs in zip(gaps(runs.policy), gaps(runs.reference), strict=True)]
    found = evaluate([runs.policy], pairs=PAIRS, reference=runs.reference)["policy"]
    assert found["rewards/accuracies"]["mean"] == pytest.approx(sum(wanted) / len(wanted))
    assert found["rewards/accuracies"]["n"] == len(PAIRS)


def test_the_reference_is_measured_on_pairs_once(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    measured: list[str] = []

    def counted(answers: SampledRun, *given: object) -> dict[int, float]:
        measured.append(answers.run.name)
        return gaps(answers, *given)

    gaps = preferred._compute_gaps
    monkeypatch.setattr(preferred, "_compute_gaps", counted)
    found = evaluate([runs.policy, runs.adapted], pairs=PAIRS, reference=runs.reference)
    assert sorted(measured) == sorted([runs.policy.name, runs.adapted.name, runs.reference.name])
    alone = evaluate([runs.adapted], pairs=PAIRS, reference=runs.reference)
    assert found[runs.adapted.name]["rewards/accuracies"] == alone[runs.adapted.name]["rewards/accuracies"]
