"""Tests for learning rate schedules, weight decay, optimizers, optimizer state and gradient clipping."""

import math
from typing import Any

import pytest
import torch
from tests.tiny import HostSyncCounter, build_tiny_base
from torch import nn

from fairlead.config import OptimSection
from fairlead.errors import ConfigError
from fairlead.models.roles import Models
from fairlead.training import optimizers
from fairlead.training.optim import Optimizer, learning_rate_factor
from fairlead.training.optimizers import stochastic_round


def build_section(**settings: Any) -> OptimSection:
    return OptimSection.model_validate(settings)


def create_parameters(seed: int = 0) -> dict[str, nn.Parameter]:
    generator = torch.Generator().manual_seed(seed)
    shapes = {"layer.weight": (3, 2), "layer.bias": (3,), "norm.weight": (2,), "scale": (), "wide": (80, 64)}
    return {name: nn.Parameter(torch.randn(shape, generator=generator)) for name, shape in shapes.items()}


def fill_gradients(params: dict[str, nn.Parameter], step: int) -> None:
    generator = torch.Generator().manual_seed(1000 + step)
    for parameter in params.values():
        parameter.grad = torch.randn(parameter.shape, generator=generator)


# --- the learning rate ---------------------------------------------------------------------------------------------

HALF, QUARTER = 0.5, 0.25
UP = 0.5 * (1 + math.sqrt(0.5))  # The cosine schedule at an angle of pi / 4.
DOWN = 0.5 * (1 - math.sqrt(0.5))


@pytest.mark.parametrize(
    ("schedule", "warmup_steps", "floor", "factors"),
    [
        ("constant", 0, 0.0, [1, 1, 1, 1, 1]),
        ("constant", 2, 0.0, [0.5, 1, 1, 1, 1]),
        ("constant", 4, 0.3, [0.25, 0.5, 0.75, 1, 1]),
        ("linear", 0, 0.0, [1, 0.75, 0.5, 0.25, 0]),
        ("linear", 0, 0.2, [1, 0.8, 0.6, 0.4, 0.2]),
        ("linear", 2, 0.0, [0.5, 1, 1, 0.5, 0]),
        ("linear", 4, 0.0, [0.25, 0.5, 0.75, 1, 1]),
        ("linear", 5, 0.0, [0.2, 0.4, 0.6, 0.8, 1]),
        ("linear", 10, 0.0, [0.1, 0.2, 0.3, 0.4, 0.5]),
        ("cosine", 0, 0.0, [1, UP, 0.5, DOWN, 0]),
        ("cosine", 0, 0.5, [1, 0.5 + UP / 2, 0.75, 0.5 + DOWN / 2, 0.5]),
        ("cosine", 2, 0.1, [0.5, 1, 1, 0.55, 0.1]),
        ("cosine", 1, 0.0, [1, 1, 0.75, 0.25, 0]),
    ],
)
def test_each_schedule_gives_the_expected_factors_over_five_steps(
    schedule: str, warmup_steps: int, floor: float, factors: list[float]
) -> None:
    actual = [
        learning_rate_factor(step, 5, schedule=schedule, warmup_steps=warmup_steps, floor=floor) for step in range(1, 6)
    ]
    assert actual == pytest.approx(factors, abs=1e-15)


@pytest.mark.parametrize("schedule", ["linear", "cosine"])
@pytest.mark.parametrize("num_steps", [2, 3, 1000])
@pytest.mark.parametrize("floor", [0.0, 0.1])
def test_the_last_step_uses_the_minimum_learning_rate(schedule: str, num_steps: int, floor: float) -> None:
    last = learning_rate_factor(num_steps, num_steps, schedule=schedule, warmup_steps=0, floor=floor)
    assert last == pytest.approx(floor, abs=1e-15)


@pytest.mark.parametrize("schedule", ["constant", "linear", "cosine"])
def test_a_single_step_run_uses_the_peak_learning_rate(schedule: str) -> None:
    assert learning_rate_factor(1, 1, schedule=schedule, warmup_steps=0, floor=0.0) == 1.0


@pytest.mark.parametrize(
    ("settings", "warmup_steps"),
    [
        ({}, 0),
        ({"warmup_ratio": 0.25}, 5),
        ({"warmup_ratio": 0.12}, 2),
        ({"warmup_steps": 7}, 7),
        ({"warmup_steps": 0, "warmup_ratio": 0.5}, 0),
    ],
)
def test_warmup_steps_take_precedence_over_warmup_ratio(settings: dict[str, Any], warmup_steps: int) -> None:
    assert Optimizer(build_section(**settings), create_parameters(), 20).warmup_steps == warmup_steps


def test_a_step_uses_the_scheduled_rate_and_clears_the_gradients() -> None:
    """With plain gradient descent, the update is the learning rate times the gradient."""
    params = create_parameters()
    settings = build_section(name="sgd", learning_rate=0.1, schedule="linear", min_learning_rate_ratio=0.5)
    optimizer = Optimizer(settings, params, 3)
    for step, rate in ((1, 0.1), (2, 0.075), (3, 0.05)):
        before = {name: parameter.detach().clone() for name, parameter in params.items()}
        fill_gradients(params, step)
        gradients = {name: p.grad.clone() for name, p in params.items() if p.grad is not None}
        assert optimizer.step(step) == pytest.approx(rate)
        for name, parameter in params.items():
            torch.testing.assert_close(parameter.detach(), before[name] - rate * gradients[name])
            assert parameter.grad is None


# --- decay ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "settings",
    [
        *({"name": name} for name in ("adamw", "sgd", "lion", "muon", "adafactor", "adamw-8bit", "lion-8bit")),
        {"name": "adamw", "state_dtype": "bfloat16"},
    ],
    ids=str,
)
def test_only_matrices_decay(settings: dict[str, Any]) -> None:
    """With zero gradients, a step only multiplies the weights by 1 - rate * decay."""
    params = create_parameters()
    before = {key: parameter.detach().clone() for key, parameter in params.items()}
    optimizer = Optimizer(
        build_section(**settings, learning_rate=0.1, weight_decay=0.5, schedule="constant"), params, 1
    )
    for parameter in params.values():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step(1)
    for key, parameter in params.items():
        factor = 0.95 if parameter.ndim == 2 else 1.0
        torch.testing.assert_close(parameter.detach(), factor * before[key], rtol=1e-6, atol=0)


def test_the_first_step_of_adam_is_the_sign_of_the_gradient_times_the_rate() -> None:
    """Both moments are bias-corrected, so m / sqrt(v) is g / abs(g) (Kingma and Ba 2015)."""
    params = create_parameters()
    before = {key: parameter.detach().clone() for key, parameter in params.items()}
    fill_gradients(params, 1)
    signs = {key: parameter.grad.sign() for key, parameter in params.items() if parameter.grad is not None}
    Optimizer(build_section(name="adamw", learning_rate=0.01, schedule="constant"), params, 1).step(1)
    for key, parameter in params.items():
        torch.testing.assert_close(parameter.detach(), before[key] - 0.01 * signs[key], rtol=0, atol=1e-6)


# --- update rules ----------------------------------------------------------------------------------------------------


def test_three_lion_steps_match_hand_computed_values() -> None:
    """Follow algorithm 2 of Chen et al. 2023 with rate 0.1, betas 0.9 and 0.5, and decay 0.5 on matrices only.

    m: 0, 1, -0.5, ...; c = 0.9 m + 0.1 g: 0.2 -> +, 0.7 -> +, -0.4 -> -.
    """
    params = {"w": nn.Parameter(torch.tensor([[1.0]])), "b": nn.Parameter(torch.tensor([1.0]))}
    settings = build_section(name="lion", learning_rate=0.1, betas=(0.9, 0.5), weight_decay=0.5, schedule="constant")
    optimizer = Optimizer(settings, params, 3)
    values: list[tuple[float, float]] = []
    for step, gradient in enumerate((2.0, -2.0, 0.5), start=1):
        for parameter in params.values():
            parameter.grad = torch.full_like(parameter, gradient)
        optimizer.step(step)
        values.append((params["w"].item(), params["b"].item()))
    # w: 1 * 0.95 - 0.1, 0.85 * 0.95 - 0.1, 0.7075 * 0.95 + 0.1
    assert [w for w, _ in values] == pytest.approx([0.85, 0.7075, 0.772125])
    assert [b for _, b in values] == pytest.approx([0.9, 0.8, 0.9])
    assert optimizer.tensors()["b|exp_avg"].tolist() == [0.0]  # 0, 1, -0.5, 0


def test_lion_matches_bitsandbytes() -> None:
    from bitsandbytes.optim.lion import Lion32bit

    ours, theirs = create_parameters(), create_parameters()
    settings = build_section(name="lion", learning_rate=0.01, weight_decay=0.1, schedule="constant")
    optimizer = Optimizer(settings, ours, 5)
    groups = [
        {"params": [p for p in theirs.values() if p.ndim >= 2], "weight_decay": 0.1},
        {"params": [p for p in theirs.values() if p.ndim < 2], "weight_decay": 0.0},
    ]
    other = Lion32bit(groups, lr=0.01, betas=(0.9, 0.95))
    for step in range(1, 6):
        fill_gradients(ours, step)
        fill_gradients(theirs, step)
        optimizer.step(step)
        other.step()
    for key in ours:
        torch.testing.assert_close(ours[key], theirs[key], rtol=1e-6, atol=1e-7)


def test_muon_matches_torch() -> None:
    """The error is relative to the total update over five steps, because torch multiplies in bfloat16."""
    torch_muon = getattr(torch.optim, "Muon", None)
    if torch_muon is None:
        pytest.skip("torch 2.9 has Muon")
    ours, theirs = create_parameters(), create_parameters()
    start = create_parameters()
    optimizer = Optimizer(
        build_section(name="muon", learning_rate=0.01, weight_decay=0.1, schedule="constant"), ours, 5
    )
    options: Any = {"lr": 0.01, "weight_decay": 0.1, "adjust_lr_fn": "match_rms_adamw"}
    other = torch_muon([p for p in theirs.values() if p.ndim == 2], **options)
    for step in range(1, 6):
        fill_gradients(ours, step)
        fill_gradients(theirs, step)
        optimizer.step(step)
        other.step()
    for key in ("wide", "layer.weight"):
        assert (ours[key] - theirs[key]).norm() < 0.02 * (theirs[key] - start[key]).norm()


def test_muon_leaves_embeddings_heads_and_vectors_to_adamw() -> None:
    """Muon's updates of hidden matrices have singular values near one, while AdamW's first update is a sign."""
    models = Models(build_tiny_base(tie_embeddings=False), ("policy", "value"))
    excluded = models.embeddings(), models.output_heads()
    optimizer = Optimizer(
        build_section(name="muon", learning_rate=0.01, schedule="constant"), models.trainable, 1, *excluded
    )
    before = {name: p.detach().clone() for name, p in models.trainable.items()}
    generator = torch.Generator().manual_seed(0)
    for parameter in models.trainable.values():
        parameter.grad = torch.randn(parameter.shape, generator=generator)
    optimizer.step(1)
    for name, parameter in models.trainable.items():
        update = (before[name] - parameter.detach()) / 0.01
        if "layers" in name and "proj" in name:
            values = torch.linalg.svdvals(update / (0.2 * max(update.shape) ** 0.5))
            assert values.quantile(0.1) > 0.6 and values.max() < 1.3
        else:
            torch.testing.assert_close(update.abs(), torch.ones_like(update), rtol=0, atol=1e-3)
    assert {"network.model.embed_tokens.weight", "network.lm_head.weight"} < before.keys()


def test_the_first_adafactor_step_matches_a_hand_computed_value() -> None:
    """The step is relative to the RMS of the weight, which is 2 here (Shazeer and Stern 2018).

    The RMS of the update is clipped to 1. A constant gradient is factored exactly, so the update is its sign.
    """
    params = {"w": nn.Parameter(torch.full((2, 3), 2.0))}
    params["w"].grad = torch.full((2, 3), -0.5)
    Optimizer(build_section(name="adafactor", learning_rate=0.01, schedule="constant"), params, 1).step(1)
    torch.testing.assert_close(params["w"].detach(), torch.full((2, 3), 2.0 + 2.0 * 0.01))


@pytest.mark.parametrize(
    ("settings", "bound"),
    [({"name": "adamw-8bit"}, 0.05), ({"name": "adamw", "state_dtype": "bfloat16"}, 0.02)],
    ids=str,
)
def test_low_precision_states_stay_close_to_fp32_adamw(settings: dict[str, Any], bound: float) -> None:
    """The error against torch's fp32 AdamW is relative to the total update over 20 steps."""
    small, plain = create_parameters(), create_parameters()
    start = plain["wide"].detach().clone()
    common = {"learning_rate": 0.01, "weight_decay": 0.1, "betas": (0.9, 0.99)}
    torch.manual_seed(0)
    first, second = (
        Optimizer(build_section(**common, **settings), small, 20),
        Optimizer(build_section(**common), plain, 20),
    )
    for step in range(1, 21):
        for params, optimizer in ((small, first), (plain, second)):
            fill_gradients(params, step)
            optimizer.step(step)
    distance = (plain["wide"] - start).norm()
    difference = (small["wide"] - plain["wide"]).norm() / distance
    assert 0 < difference.item() < bound


def test_optimizer_states_have_the_expected_dtypes_and_sizes() -> None:
    """8-bit states use one byte per element and one fp32 scale per 256 elements.

    Tensors with fewer than 4096 elements keep fp32 states.
    """
    expected = {
        "adamw-8bit": {"state1": (torch.uint8, 5120), "absmax1": (torch.float32, 20), "state2": (torch.uint8, 5120)},
        "lion-8bit": {"state1": (torch.uint8, 5120), "absmax1": (torch.float32, 20)},
        "lion": {"exp_avg": (torch.float32, 5120)},
        "adafactor": {"row_var": (torch.float32, 80), "col_var": (torch.float32, 64)},
    }
    for name, fields in expected.items():
        params = create_parameters()
        optimizer = Optimizer(build_section(name=name), params, 1)
        fill_gradients(params, 1)
        optimizer.step(1)
        state = {key.removeprefix("wide|"): value for key, value in optimizer.tensors().items() if "wide|" in key}
        for field, (dtype, number) in fields.items():
            assert (state[field].dtype, state[field].numel()) == (dtype, number), (name, field)
        if "state1" in fields:
            assert optimizer.tensors()["layer.weight|state1"].dtype == torch.float32


@pytest.mark.parametrize("name", ["adamw-8bit", "lion-8bit"])
@pytest.mark.parametrize("tied", [True, False])
def test_embeddings_have_states_in_32_bits(name: str, tied: bool) -> None:
    """A tied head is the embedding. An untied head is treated like any other matrix."""
    models = Models(build_tiny_base(tie_embeddings=tied, hidden_size=64), ("policy",))
    optimizer = Optimizer(build_section(name=name), models.trainable, 1, models.embeddings())
    for parameter in models.trainable.values():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step(1)
    states = {key.rpartition("|")[0]: value for key, value in optimizer.tensors().items() if key.endswith("|state1")}
    wide = {key for key, value in states.items() if value.dtype == torch.float32 and value.numel() >= 4096}
    assert wide == {"network.model.embed_tokens.weight"}
    assert tied is ("network.lm_head.weight" not in states)


def test_a_run_saved_with_8_bit_embedding_states_resumes_with_them() -> None:
    settings = build_section(name="adamw-8bit", learning_rate=0.05)
    uninterrupted, continued = create_parameters(), create_parameters()
    first = Optimizer(settings, uninterrupted, 4)
    second = Optimizer(settings, continued, 4, [continued["wide"]])
    for step in (1, 2):
        fill_gradients(uninterrupted, step)
        first.step(step)
    for key, parameter in continued.items():
        parameter.data.copy_(uninterrupted[key])
    second.load_tensors({key: value.clone() for key, value in first.tensors().items()})
    for step in (3, 4):
        for params, optimizer in ((uninterrupted, first), (continued, second)):
            fill_gradients(params, step)
            optimizer.step(step)
    assert second.tensors()["wide|state1"].dtype == torch.uint8
    assert all(torch.equal(uninterrupted[key], continued[key]) for key in uninterrupted)


def test_lion_gives_the_same_result_for_any_bucket_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """The weights are updated all at once, in groups, and one at a time."""
    results: list[dict[str, nn.Parameter]] = []
    for bucket_size in (1 << 26, 5120, 1):
        monkeypatch.setattr(optimizers, "BUCKET_ELEMENTS", bucket_size)
        params = create_parameters()
        optimizer = Optimizer(build_section(name="lion", weight_decay=0.1), params, 2)
        for step in (1, 2):
            fill_gradients(params, step)
            optimizer.step(step)
        results.append(params)
    assert all(torch.equal(results[0][key], other[key]) for other in results[1:] for key in other)


def test_stochastic_rounding_is_unbiased() -> None:
    """1 + 2^-10 is one eighth of the way from 1 to the next bfloat16 value, 1 + 2^-7."""
    torch.manual_seed(0)
    rounded = stochastic_round(torch.full((40_000,), 1 + 2.0**-10)).float()
    assert set(rounded.tolist()) == {1.0, 1 + 2.0**-7}
    fraction = (rounded > 1).float().mean().item()
    assert fraction == pytest.approx(1 / 8, abs=4 * math.sqrt(1 / 8 * 7 / 8 / 40_000))
    negative = stochastic_round(torch.full((1000,), -3.0))
    assert negative.unique().tolist() == [-3.0]  # Representable values are unchanged.


def test_paged_states_need_a_gpu() -> None:
    with pytest.raises(ConfigError, match=r"paged-adamw-8bit needs a CUDA device, this run is on cpu"):
        Optimizer(build_section(name="paged-adamw-8bit"), create_parameters(), 1)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="paged optimizers need a CUDA device")
@pytest.mark.parametrize("name", ["paged-adamw-8bit", "paged-lion-8bit"])
def test_paged_states_can_be_saved_and_restored(name: str) -> None:
    generator = torch.Generator("cuda").manual_seed(0)
    weights = [nn.Parameter(torch.ones(512, 512, device="cuda")) for _ in range(2)]
    gradients = [torch.randn(512, 512, device="cuda", generator=generator) for _ in range(4)]
    first, second = (Optimizer(build_section(name=name), {"w": weight}, 4) for weight in weights)
    for step in (1, 2):
        weights[0].grad = gradients[step - 1].clone()
        first.step(step)
    weights[1].data.copy_(weights[0])
    second.load_tensors({key: value.clone() for key, value in first.tensors().items()})
    for step in (3, 4):
        for weight, optimizer in zip(weights, (first, second), strict=True):
            weight.grad = gradients[step - 1].clone()
            optimizer.step(step)
    assert torch.equal(weights[0], weights[1])


def test_bfloat16_states_are_supported_only_by_adamw() -> None:
    with pytest.raises(ValueError, match=r"state_dtype=bfloat16 is supported only by adamw, not by lion"):
        build_section(name="lion", state_dtype="bfloat16")


# --- state ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options",
    [
        *({"name": name} for name in ("adamw", "adam", "sgd", "lion", "muon", "adafactor", "adamw-8bit", "lion-8bit")),
        {"name": "adamw", "state_dtype": "bfloat16"},
    ],
    ids=str,
)
def test_the_state_is_saved_and_restored_bit_for_bit(options: dict[str, str]) -> None:
    settings = build_section(**options, learning_rate=0.05, weight_decay=0.1)
    uninterrupted, continued = create_parameters(), create_parameters()
    first = Optimizer(settings, uninterrupted, 6)
    for step in (1, 2, 3):
        fill_gradients(uninterrupted, step)
        first.step(step)
    saved = {key: value.clone() for key, value in first.tensors().items()}
    with torch.no_grad():
        for key, parameter in continued.items():
            parameter.copy_(uninterrupted[key])
    second = Optimizer(settings, continued, 6)
    second.load_tensors(saved)
    restored = second.tensors()
    assert restored.keys() == saved.keys()
    assert all(torch.equal(restored[key], value) and restored[key].dtype == value.dtype for key, value in saved.items())
    for step in (4, 5, 6):
        for parameters_, optimizer in ((uninterrupted, first), (continued, second)):
            torch.manual_seed(step)  # The loop does this too, because stochastic rounding uses the global RNG.
            fill_gradients(parameters_, step)
            optimizer.clip()
            optimizer.step(step)
    for key in uninterrupted:
        assert torch.equal(uninterrupted[key], continued[key])


@pytest.mark.parametrize("name", ["adamw", "adam", "sgd", "lion", "muon", "adafactor", "adamw-8bit", "lion-8bit"])
def test_a_step_increments_the_version_of_every_parameter(name: str) -> None:
    """The sampler uses the version to detect stale weights. Fused and 8-bit steps do not update it themselves."""
    params = create_parameters()
    optimizer, before = (
        Optimizer(build_section(name=name), params, 2),
        {key: each._version for key, each in params.items()},
    )
    fill_gradients(params, 1)
    optimizer.step(1)
    assert all(each._version > before[key] for key, each in params.items())


@pytest.mark.parametrize("name", ["adamw", "adam", "lion", "muon", "adafactor", "adamw-8bit"])
def test_a_reset_optimizer_steps_like_a_new_one(name: str) -> None:
    used, new = create_parameters(), create_parameters()
    optimizer = Optimizer(build_section(name=name, schedule="constant"), used, 9)
    for step in (1, 2):
        fill_gradients(used, step)
        optimizer.step(step)
    optimizer.reset_state()
    assert optimizer.tensors() == {}
    for key, parameter in new.items():
        parameter.data.copy_(used[key].data)
    fresh = Optimizer(build_section(name=name, schedule="constant"), new, 9)
    for step, rate in ((3, 1.0), (4, 0.5)):
        for each, holder in ((used, optimizer), (new, fresh)):
            fill_gradients(each, step)
            assert holder.step(step, rate) == pytest.approx(rate * 1e-4)
    assert all(torch.equal(used[key], new[key]) for key in used)


def test_the_state_names_each_parameter_and_field() -> None:
    params = create_parameters()
    optimizer = Optimizer(build_section(), params, 2)
    assert optimizer.tensors() == {}
    fill_gradients(params, 1)
    optimizer.step(1)
    assert set(optimizer.tensors()) == {
        f"{key}|{field}" for key in params for field in ("step", "exp_avg", "exp_avg_sq")
    }


def test_a_parameter_without_a_gradient_has_no_state_and_does_not_change() -> None:
    params = create_parameters()
    fill_gradients(params, 1)
    params["scale"].grad = None
    before = params["scale"].item()
    optimizer = Optimizer(build_section(), params, 2)
    assert torch.isfinite(optimizer.clip())
    optimizer.step(1)
    assert params["scale"].item() == before
    assert not any(key.startswith("scale|") for key in optimizer.tensors())
    restored = Optimizer(build_section(), params, 2)
    restored.load_tensors(optimizer.tensors())
    fill_gradients(params, 2)
    restored.step(2)


# --- clipping ------------------------------------------------------------------------------------------------------


def create_parameters_with_gradient(*values: float) -> dict[str, nn.Parameter]:
    """Return two parameters whose gradients together are ``values``."""
    params = {"a": nn.Parameter(torch.zeros(1, 1)), "b": nn.Parameter(torch.zeros(len(values) - 1))}
    params["a"].grad, params["b"].grad = torch.tensor([[values[0]]]), torch.tensor(values[1:])
    return params


def flatten_gradients(params: dict[str, nn.Parameter]) -> list[float]:
    return [x for p in params.values() if p.grad is not None for x in p.grad.flatten().tolist()]


@pytest.mark.parametrize(
    ("limit", "scaled"),
    [(6.5, [1.5, 2.0, 6.0]), (13.0, [3.0, 4.0, 12.0]), (20.0, [3.0, 4.0, 12.0]), (None, [3.0, 4.0, 12.0])],
)
def test_gradients_are_clipped_by_their_global_norm(limit: float | None, scaled: list[float]) -> None:
    """The norm of (3, 4, 12) is 13."""
    params = create_parameters_with_gradient(3.0, 4.0, 12.0)
    norm = Optimizer(build_section(max_grad_norm=limit), params, 1).clip()
    assert norm.item() == pytest.approx(13.0)
    assert flatten_gradients(params) == pytest.approx(scaled, rel=1e-6)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_non_finite_norm_leaves_the_gradients_unchanged(bad: float) -> None:
    params = create_parameters_with_gradient(3.0, bad, 4.0)
    norm = Optimizer(build_section(max_grad_norm=1.0), params, 1).clip()
    assert not math.isfinite(norm.item())
    actual = flatten_gradients(params)
    assert (actual[0], actual[2]) == (3.0, 4.0)
    assert actual[1] == bad or (math.isnan(bad) and math.isnan(actual[1]))


@pytest.mark.parametrize("limit", [1.0, None])
def test_clipping_does_not_synchronise_with_the_host(limit: float | None) -> None:
    params = create_parameters_with_gradient(3.0, 4.0, 12.0)
    with HostSyncCounter() as read:
        Optimizer(build_section(max_grad_norm=limit), params, 1).clip(loss_scale=8.0)
    assert read.number == 0


def test_the_norm_is_zero_without_gradients() -> None:
    assert Optimizer(build_section(), create_parameters(), 1).clip().item() == 0.0
