"""Tests of the preference algorithms on real models: batch-coupled losses, extra outputs and cached references."""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from tests.end_to_end.rows import LABELLED, PAIRS, ROWS, SCRATCH, build_run_settings
from tests.tiny import build_tiny_models, collect_gradients, randomize_weights, relative_error

import fairlead
from fairlead.algorithms import bco, dpo, kto, reward, sft
from fairlead.algorithms.shared.offline import reference
from fairlead.algorithms.shared.offline.reference import measure
from fairlead.data.batching.pack import labelled_batch, preference_batch, ranking_batch, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import ConfigError, DataError
from fairlead.models.roles import Models
from fairlead.training.gradient import backward

TREES = [
    Tree((5, 6, 7), ((8, 9, 1), (8, 4, 5, 6, 1))),
    Tree(tuple(range(3, 14)), ((20, 21, 22, 1), tuple(range(30, 41)))),
    Tree((9, 9), ((4, 1), (7, 7, 7, 1))),
    Tree((10, 11, 12, 13), ((14, 15, 1), (16, 1))),
]
LOSSES: dict[str, Any] = {
    "aot": dpo.passes(dpo.Settings(loss="aot", label_smoothing=0.1)),
    "aot_unpaired": dpo.passes(dpo.Settings(loss={"aot_unpaired": 0.7, "sft": 0.3})),
    "wpo": dpo.passes(dpo.Settings(weighting="wpo", measure=("entropy", "logits"))),
    "ld": dpo.passes(dpo.Settings(ld_alpha=0.3, length="mean")),
}


def make_models(dtype: torch.dtype = torch.float64) -> Models:
    return build_tiny_models(("policy", "reference"), dtype=dtype, architecture="opt")


@pytest.mark.sample("wpo-True-2")
@pytest.mark.parametrize("parts", [2, 4])
@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize("name", LOSSES)
def test_a_batch_coupled_loss_has_the_same_gradient_for_any_micro_batch_split(
    name: str, packed: bool, parts: int
) -> None:
    def run(groups: list[list[int]], packed: bool) -> tuple[Any, dict[str, float]]:
        model = make_models()
        plain = preference_batch(TREES, packed=True, pad_id=0)
        ref_logprobs = list(measure(model, iter([plain]), TREES))
        randomize_weights(model, 0.05)
        batches = [
            preference_batch(
                [TREES[i] for i in group],
                packed=packed,
                pad_id=0,
                reference_logprobs=[row for i in group for row in ref_logprobs[i]],
            )
            for group in groups
        ]
        metrics = backward(model, LOSSES[name], batches)
        return collect_gradients(model), metrics

    expected, whole = run([[0, 1, 2, 3]], True)
    actual, split = run([[0, 1, 2, 3][i::parts] for i in range(parts)], packed)
    assert relative_error(actual, expected) < 1e-12
    assert split == pytest.approx(whole, abs=1e-12)


@pytest.mark.sample("fairlead.algorithms.kto-2")
@pytest.mark.parametrize("parts", [2, 4])
@pytest.mark.parametrize("algorithm", [kto, bco])
def test_the_reference_point_is_computed_over_the_whole_step(algorithm: Any, parts: int) -> None:
    trees = [Tree(tree.prompt, tree.responses[:1]) for tree in TREES]
    others = [Tree(tree.prompt, TREES[i - 1].responses[:1]) for i, tree in enumerate(TREES)]
    labels = [True, False, False, True]

    def run(groups: list[list[int]]) -> tuple[Any, dict[str, float]]:
        model = make_models()
        ref_logprobs, mismatched_logprobs = (
            list(measure(model, iter([token_batch(each, packed=True, pad_id=0)]), each)) for each in (trees, others)
        )
        randomize_weights(model, 0.05)

        def batch(group: list[int], rows: list[Tree], logps: list[list[torch.Tensor]], other: Any = None) -> Any:
            return labelled_batch(
                [rows[i] for i in group],
                [labels[i] for i in group],
                packed=True,
                pad_id=0,
                reference_logprobs=[row for i in group for row in logps[i]],
                mismatched=other,
            )

        batches = [batch(group, trees, ref_logprobs, batch(group, others, mismatched_logprobs)) for group in groups]
        metrics = backward(model, algorithm.passes(algorithm.Settings()), batches)
        return collect_gradients(model), metrics

    expected, whole = run([[0, 1, 2, 3]])
    actual, split = run([[0, 1, 2, 3][i::parts] for i in range(parts)])
    assert relative_error(actual, expected) < 1e-12
    assert split == pytest.approx(whole, abs=1e-12)


def test_a_chosen_response_has_fallen_only_if_it_has_lost_more_than_a_nat() -> None:
    model = make_models()
    logprobs = list(measure(model, iter([preference_batch(TREES, packed=True, pad_id=0)]), TREES))
    losses = (-2.0, 0.01, 0.9, 1.1)
    reference_logprobs = [
        row
        for (chosen, rejected), loss in zip(logprobs, losses, strict=True)
        for row in (chosen + loss / len(chosen), rejected)
    ]
    batch = preference_batch(TREES, packed=True, pad_id=0, reference_logprobs=reference_logprobs)
    assert backward(model, dpo.passes(dpo.Settings()), [batch])["logps/chosen_fallen"] == 0.25


def test_rankings_of_two_give_the_same_loss_and_gradient_as_pairs() -> None:
    def run(batches: list[Any], passes: Any) -> tuple[Any, float]:
        model = build_tiny_models(("reward",), dtype=torch.float64, architecture="opt")
        randomize_weights(model, 0.05)
        loss = backward(model, passes, batches)["loss"]
        return collect_gradients(model), loss

    pairs = preference_batch(TREES, packed=True, pad_id=0)
    expected, loss = run([pairs], reward.passes(reward.Settings()))
    ranked = partial(ranking_batch, packed=True, pad_id=0)
    for config in (reward.Settings(rankings=True), reward.Settings(loss="plackett_luce")):
        actual, ranking_loss = run(
            [ranked(TREES[:1], [[0, 1]]), ranked(TREES[1:], [[0, 1]] * 3)], reward.passes(config)
        )
        assert ranking_loss == pytest.approx(loss, rel=1e-12)
        nonzero = [name for name in expected if float(expected[name].norm()) > 1e-12]  # The bias cancels.
        assert relative_error({n: actual[n] for n in nonzero}, {n: expected[n] for n in nonzero}) < 1e-12


def test_extra_outputs_match_the_logits_of_the_model() -> None:
    model = make_models()
    tree = Tree((5, 6, 7), ((8, 9, 1),))
    batch = token_batch([tree], packed=True, pad_id=0)
    with torch.no_grad(), model.use("policy"):
        outputs = model(batch, frozenset({"logprobs", "collision", "mean_logit"}), 0.7)
        model.causal.set_attn_implementation("eager")
        logits = model.causal(torch.tensor([[5, 6, 7, 8, 9, 1]])).logits[0, 2:5] / 0.7
    probs = logits.softmax(-1)
    torch.testing.assert_close(outputs.collision[batch.loss_mask], probs.square().sum(-1).log())
    torch.testing.assert_close(outputs.mean_logit[batch.loss_mask], logits.mean(-1))


def test_neftune_noise_is_bounded_and_disabled_in_eval_mode() -> None:
    model = build_tiny_models(("policy",))
    batch = token_batch([Tree((5, 6), ((7, 8, 1),)), Tree((9,), ((4, 1),))], packed=True, pad_id=0)
    plain = model.causal.get_input_embeddings()(batch.input_ids)
    model.embedding_noise = 5.0
    torch.manual_seed(0)
    noise = (model._add_noise(plain, batch) - plain).detach().abs()[0]
    width = plain.shape[-1]
    for span, tokens in ((slice(0, 5), 5), (slice(5, 8), 3)):
        bound = 5.0 / (tokens * width) ** 0.5
        assert 0.9 * bound < float(noise[span].max()) <= bound
    needs = frozenset({"logprobs"})
    with torch.no_grad(), model.use("policy"):
        noisy = model(batch, needs).logprobs
        model.eval()
        noiseless = model(batch, needs).logprobs
        model.embedding_noise = 0.0
        torch.testing.assert_close(model(batch, needs).logprobs, noiseless)
    assert float((noisy - noiseless).abs().max()) > 1e-3


# --- data ------------------------------------------------------------------------------------------------------------


def test_data_with_only_one_label_is_rejected(tmp_path: Path) -> None:
    rows = [row for row in LABELLED if row["label"]]
    with pytest.raises(DataError, match=r"all \d+ responses are labelled good: both labels are needed"):
        fairlead.train(
            {"algorithm": "kto"}, build_run_settings("kto", tmp_path, **{"model.scratch": SCRATCH}), data=rows
        )


def test_the_batch_kl_needs_two_prompts(tmp_path: Path) -> None:
    rows = [{**row, "prompt": "why?"} for row in LABELLED]
    overrides = build_run_settings("kto", tmp_path, **{"model.scratch": SCRATCH, "data.eval_fraction": 0})
    with pytest.raises(DataError, match="all prompts are the same"):
        fairlead.train({"algorithm": "kto"}, overrides, data=rows)


def test_tied_rankings_are_counted_and_regression_requires_scores(tmp_path: Path) -> None:
    rows = [
        {"prompt": f"why does {topic} stop?", "responses": ["a", "b", "c"], "scores": scores}
        for topic, scores in (("one", [2, 2, 1]), ("two", [1, 1, 1]), ("three", [3, 2, 1]), ("four", [3, 1, 1]))
    ]
    more = {"model.scratch": SCRATCH, "data.eval_fraction": 0, "reward.rankings": True}
    run = fairlead.train({"algorithm": "reward"}, build_run_settings("reward", tmp_path, **more), data=rows)
    counts = json.loads((run.path / "manifest.json").read_text())["data"]["train"]
    assert (counts["kept"], counts["dropped"]) == (3, {"tie": 1})
    more = {**more, "reward.loss": "regression", "run.name": "other"}
    with pytest.raises(DataError, match=r"have no scores, which reward\.loss=regression needs"):
        fairlead.train({"algorithm": "reward"}, build_run_settings("reward", tmp_path, **more), data=PAIRS)


# --- the reference on disk -------------------------------------------------------------------------------------------


def test_reference_log_probabilities_are_cached_and_reused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reference, "SHARD_SIZE", 10)
    base = fairlead.train(
        {"algorithm": "pretrain"},
        build_run_settings("pretrain", tmp_path, **{"model.scratch": SCRATCH}),
        data=ROWS["pretrain"],
    ).path
    more: dict[str, Any] = {"model.path": str(base), "data.cache": str(tmp_path / "cache"), "data.template": "auto"}

    def run(name: str, **others: Any) -> tuple[bytes, int]:
        measured: list[int] = []
        original = reference.measure
        monkeypatch.setattr(reference, "measure", lambda *args: measured.append(1) or original(*args))
        result = fairlead.train(
            {"algorithm": "dpo"},
            build_run_settings("dpo", tmp_path, **more, **others, **{"run.name": name}),
            data=ROWS["dpo"],
        )
        monkeypatch.setattr(reference, "measure", original)
        return (result.path / "model" / "model.safetensors").read_bytes(), len(measured)

    first, shards = run("first")
    assert shards > 1
    again, num_computed = run("again")
    assert (again, num_computed) == (first, 0)
    _, recomputed = run("float64", **{"model.dtype": "float64"})
    assert recomputed == shards
    folders = [path for path in (tmp_path / "cache" / "reference").iterdir() if len(list(path.glob("*"))) > 1]
    damaged = sorted(folders[0].glob("*.safetensors"))[0]
    damaged.write_bytes(damaged.read_bytes()[:-3])
    assert run("damaged")[1] + run("float64 again", **{"model.dtype": "float64"})[1] == 1
    with monkeypatch.context() as patch:
        patch.setattr(reference, "__version__", "99.0")
        assert run("other last bits")[1] == shards
    assert run("rounded", **{"model.matmul_precision": "high"})[1] == shards
    for folder in folders:
        facts = json.loads((folder / "facts.json").read_text())
        (folder / "facts.json").write_text(json.dumps({**facts, "weights": "0"}))
    with pytest.raises(DataError, match="log-probabilities of another reference: weights differ"):
        run("other")


@pytest.mark.sample("kto-2")
@pytest.mark.parametrize(("algorithm", "per_row"), [("dpo", 1), ("kto", 2)])
def test_the_reference_is_only_computed_for_the_rows_that_are_trained_on(
    algorithm: str, per_row: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """KTO also needs a mismatched response for each prompt, so it computes two sequences per row."""
    measured: list[int] = []
    original = reference.measure
    monkeypatch.setattr(reference, "measure", lambda *args: measured.append(len(args[2])) or original(*args))
    base = fairlead.train(
        {"algorithm": "pretrain"},
        build_run_settings("pretrain", tmp_path, **{"model.scratch": SCRATCH}),
        data=ROWS["pretrain"],
    ).path
    more = {"model.path": str(base), "train.steps": 2, "train.batch_size": 3, "data.eval_fraction": 0}
    fairlead.train({"algorithm": algorithm}, build_run_settings(algorithm, tmp_path, **more), data=ROWS[algorithm])
    assert len(ROWS[algorithm]) > 6
    assert sum(measured) == 6 * per_row


def test_an_unknown_loss_raises_an_error_that_names_it(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"dpo\.loss|dpo.*unknown loss 'sigmiod'"):
        fairlead.train({"algorithm": "dpo"}, build_run_settings("dpo", tmp_path, **{"dpo.loss": "sigmiod"}), data=PAIRS)


def test_dft_gives_unlikely_tokens_a_smaller_gradient() -> None:
    from fairlead.types import Outputs

    batch = token_batch([Tree((5,), ((6, 7),))], packed=True, pad_id=0)
    logprobs = torch.zeros(1, 3)
    logprobs[batch.loss_mask] = torch.tensor([0.9, 0.1]).log()
    logprobs.requires_grad_()
    sft.dft(Outputs(logprobs=logprobs), batch)[0].backward()
    assert logprobs.grad is not None
    assert logprobs.grad[batch.loss_mask].tolist() == pytest.approx([-0.9, -0.1])


# --- reference synchronization ---------------------------------------------------------------------------------------


@pytest.mark.sample("1.0-False")
@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("mix", [1.0, 0.25])
def test_a_synced_reference_follows_the_policy_and_is_restored_on_resume(
    mix: float, lora: bool, tmp_path: Path
) -> None:
    more: dict[str, Any] = {
        "dpo.ref_model_sync_steps": 2,
        "dpo.ref_model_mixup_alpha": mix,
        "train.steps": 5,
        "train.save_every": 1,
    }
    more |= {"train.keep_checkpoints": 9, "data.template": "auto"}
    base = fairlead.train(
        {"algorithm": "pretrain"},
        build_run_settings("pretrain", tmp_path, **{"model.scratch": SCRATCH}),
        data=ROWS["pretrain"],
    ).path
    more |= {"model.path": str(base), **({"model.adapter": {"rank": 2}} if lora else {})}

    def run() -> Path:
        return fairlead.train({"algorithm": "dpo"}, build_run_settings("dpo", tmp_path, **more), data=ROWS["dpo"]).path

    if lora and mix < 1:
        with pytest.raises(ConfigError, match="which LoRA adapters do not support"):
            run()
        return
    path = run()
    states = [load_file(path / "checkpoints" / f"step-{step:06d}" / "model.safetensors") for step in (1, 2, 3, 4, 5)]
    reference_keys = [name for name in states[0] if name.startswith("reference: ")]
    assert reference_keys
    for name in reference_keys:
        policy_key = name.removeprefix("reference: ")
        policy_key = next(key for key in states[0] if key.endswith(policy_key) and key != name)
        start = states[0][name]
        assert torch.equal(states[1][name], start)
        expected = start.lerp(states[1][policy_key], mix)  # The sync before step 3 uses the policy from step 2.
        torch.testing.assert_close(states[2][name], expected, rtol=0, atol=1e-7)
        torch.testing.assert_close(states[4][name], expected.lerp(states[3][policy_key], mix), rtol=0, atol=1e-7)
    rows = [json.loads(line) for line in (path / "metrics.jsonl").read_text().splitlines()]
    assert abs(rows[2]["logps/chosen_change"]) > 1e-6
    if mix == 1:
        assert rows[3]["loss"] == pytest.approx(0.6931472, abs=1e-6)  # Step 3 directly follows the sync.
    uninterrupted = (path / "checkpoints" / "step-000005" / "model.safetensors").read_bytes()
    (path / "summary.json").unlink()
    for step in (3, 4, 5):
        shutil.rmtree(path / "checkpoints" / f"step-{step:06d}")
    assert (run() / "checkpoints" / "step-000005" / "model.safetensors").read_bytes() == uninterrupted
