"""Tests each attention backend against the definition: a token attends to itself and its ancestors in the forest."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from fairlead.config import ModelSection
from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import ConfigError, ModelError
from fairlead.models.fast import gpu_attention
from fairlead.models.fast.attention import Forest, forest_attention
from fairlead.models.fast.gpu_attention import BLOCK, build_block_mask
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.ops.attention import build_prompt_mask, decode
from fairlead.types import TokenBatch
from tests.families import build_plain_model, build_prepared_base
from tests.tiny import CPU, TREES, build_tiny_tokenizer

needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
VARIANTS = [(None, None, 2), (4, None, 1), (None, 0.5, 2), (4, 0.5, 2)]
"""Each entry is a sliding window, a soft cap and the number of query heads per key head."""


def _build_visibility_mask(batch: TokenBatch, window: int | None) -> Tensor:
    """Build the [B, T, T] boolean mask by following each token's chain of predecessors."""
    visible: list[list[list[bool]]] = []
    for previous, positions in zip(batch.previous.tolist(), batch.position_ids.tolist(), strict=True):
        visible.append([[i == j for j in range(len(previous))] for i in range(len(previous))])
        for token, ancestor in enumerate(previous):
            while ancestor >= 0:
                visible[-1][token][ancestor] = window is None or positions[token] - positions[ancestor] < window
                ancestor = previous[ancestor]
    return torch.tensor(visible)


def _compute_reference_attention(q: Tensor, k: Tensor, v: Tensor, visible: Tensor, softcap: float | None) -> Tensor:
    groups = q.shape[1] // k.shape[1]
    k, v = (t.repeat_interleave(groups, 1) for t in (k, v))
    scores = q @ k.mT / q.shape[-1] ** 0.5
    scores = scores if softcap is None else softcap * torch.tanh(scores / softcap)
    return (scores.masked_fill(~visible[:, None], -torch.inf).softmax(-1) @ v).transpose(1, 2)


def _create_qkv(
    width: int,
    groups: int,
    rows: int = 1,
    size: int = 8,
    device: str = "cpu",
    dtype: torch.dtype = torch.float64,
) -> tuple[Tensor, Tensor, Tensor]:
    generator = torch.Generator().manual_seed(0)

    def normal(heads: int) -> Tensor:
        values = torch.randn(rows, heads, width, size, generator=generator, dtype=torch.float64)
        return values.to(device, dtype)

    return normal(2 * groups), normal(2), normal(2)


SHARED_PREFIX_TREES = [
    Tree((1, 2, 3, 4), ((5, 6), (7,))),
    Tree((1, 2, 3, 8), ((9,),)),
    Tree((1, 2, 3, 8, 9), ((4, 4), (5,))),
    Tree((1, 5), ((6,),)),
]
"""Prompts with common prefixes, which a packed row stores only once."""


def _create_batches() -> list[TokenBatch]:
    return [
        token_batch(trees, packed=packed, pad_id=0)
        for trees, packed in ((TREES, True), (SHARED_PREFIX_TREES, True), (TREES[1:], False))
    ]


@pytest.mark.parametrize("backend", ["sdpa", "eager"])
@pytest.mark.parametrize(("window", "softcap", "groups"), VARIANTS)
def test_forest_attention_matches_the_reference(
    backend: str, window: int | None, softcap: float | None, groups: int
) -> None:
    for batch in _create_batches():
        rows, width = batch.input_ids.shape
        q, k, v = _create_qkv(width, groups, rows)
        expected = _compute_reference_attention(q, k, v, _build_visibility_mask(batch, window), softcap)
        forest = Forest.of(batch, backend)
        actual, _ = forest_attention(
            torch.nn.Module(), q, k, v, None, sliding_window=window, softcap=softcap, forest=forest
        )
        real = batch.subtree_end > 0
        torch.testing.assert_close(actual[real], expected[real])


@pytest.mark.sample("4-0.5-2")
@pytest.mark.filterwarnings("ignore:flex_attention called without torch.compile")
@pytest.mark.parametrize(("window", "softcap", "groups"), VARIANTS)
def test_flex_attention_with_our_block_mask_matches_the_reference(
    window: int | None, softcap: float | None, groups: int
) -> None:
    """Only the forward pass is checked, because torch has no backward pass for flex attention on the CPU."""
    from fairlead.models.fast.gpu_attention import flex

    batch = token_batch(TREES * 4, packed=True, pad_id=0)
    q, k, v = _create_qkv(batch.input_ids.shape[1], groups, size=16)
    with torch.no_grad():
        blocks = build_block_mask(batch.subtree_end, batch.position_ids, window)
        actual = flex(q, k, v, blocks, scaling=None, softcap=softcap).transpose(1, 2)
    torch.testing.assert_close(
        actual, _compute_reference_attention(q, k, v, _build_visibility_mask(batch, window), softcap)
    )


@pytest.mark.slow
def test_rows_of_many_shapes_and_windows_stay_compiled(monkeypatch: pytest.MonkeyPatch) -> None:
    """This needs ten graphs. Above torch's default limit of 8, flex attention would materialise every score."""
    from torch._dynamo import config

    graphs: list[Any] = []

    def backend(graph: Any, _: Any) -> Any:
        graphs.append(graph)
        return graph

    torch._dynamo.reset()  # pyright: ignore[reportPrivateImportUsage]
    monkeypatch.setattr(config, "cache_size_limit", 8)
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    gpu_attention._compiled.cache_clear()
    compiled = gpu_attention._compiled()
    monkeypatch.setattr(gpu_attention, "_import_flex", lambda: compiled)
    packed = [token_batch(TREES * number, packed=True, pad_id=0) for number in (9, 8, 1, 12, 11, 2)]
    padded = [token_batch(TREES * number, packed=False, pad_id=0) for number in (1, 2, 3)]
    with torch.no_grad():
        for batch in (*packed, *padded):
            rows, width = batch.input_ids.shape
            for window in (None, 5):
                q, k, v = _create_qkv(width, 2, rows, size=16)
                gpu_attention.flex(q, k, v, Forest.of(batch).blocks(window), scaling=None, softcap=None)
    gpu_attention._compiled.cache_clear()
    assert 8 < len(graphs) <= 12


@pytest.mark.sample("None")
@pytest.mark.parametrize("window", [None, 20, 280])
def test_listed_blocks_cover_every_visible_pair_and_full_blocks_contain_no_masked_pair(window: int | None) -> None:
    """The fused kernel reads the lists of blocks, which the unfused implementation ignores."""
    from fairlead.data.rendering.render import Tree

    long = [Tree(tuple(range(3, 303)), (tuple(range(3, 203)), tuple(range(3, 153)))), TREES[1]]
    batch = token_batch([*long, *long], packed=True, pad_id=0)
    visible = _build_visibility_mask(batch, window)[0]
    width = visible.shape[0]
    blocks = -(-width // BLOCK)
    block_mask = build_block_mask(batch.subtree_end, batch.position_ids, window)
    listed = {}
    for kind, counts, indices in (
        ("some", block_mask.kv_num_blocks, block_mask.kv_indices),
        ("full", block_mask.full_kv_num_blocks, block_mask.full_kv_indices),
    ):
        is_listed = torch.zeros(blocks, blocks, dtype=torch.bool)
        for q in range(blocks):
            is_listed[q, indices[0, 0, q, : counts[0, 0, q]].long()] = True
        listed[kind] = is_listed.repeat_interleave(BLOCK, 0).repeat_interleave(BLOCK, 1)[:width, :width]
    assert not (visible & ~(listed["some"] | listed["full"])).any()
    assert not (listed["full"] & ~visible).any()
    assert not (listed["full"] & listed["some"]).any()
    assert listed["full"].any() or window == 20
    assert (listed["some"] | listed["full"]).float().mean() < 0.55  # A causal mask would list more than half.


@pytest.mark.parametrize("window", [None, 4])
def test_varlen_sequences_match_the_reference(window: int | None) -> None:
    """The last query is aligned with the last key, and the window is counted along the keys."""
    for batch in _create_batches():
        rows, width = batch.input_ids.shape
        states = _create_qkv(width, 1, rows)
        q, k, v = (t.transpose(1, 2).flatten(0, 1) for t in states)
        plan = Forest.of(batch).varlen
        out = torch.zeros_like(q)
        for i in range(len(plan.query_ends) - 1):
            queries = torch.arange(plan.query_ends[i], plan.query_ends[i + 1])
            keys = plan.keys[plan.key_ends[i] : plan.key_ends[i + 1]]
            key_positions = torch.arange(len(keys))
            query_positions = key_positions[-len(queries) :]
            visible = query_positions[:, None] >= key_positions
            if window is not None:
                visible &= query_positions[:, None] - key_positions < window
            scores = torch.einsum("qhd,khd->hqk", q[queries], k[keys]) / q.shape[-1] ** 0.5
            weights = scores.masked_fill(~visible, -torch.inf).softmax(-1)
            out[queries] = torch.einsum("hqk,khd->qhd", weights, v[keys])
        expected = _compute_reference_attention(
            *states, visible=_build_visibility_mask(batch, window), softcap=None
        ).flatten(0, 1)
        real = (batch.subtree_end > 0).flatten()
        torch.testing.assert_close(out[real], expected[real])
        assert plan.longest == max(plan.key_ends.diff())


@pytest.mark.parametrize("backend", ["sdpa", "eager"])
def test_an_explicit_backend_gives_the_same_logprobs_as_the_default(backend: str) -> None:
    batch = token_batch(TREES, packed=True, pad_id=0)
    rows = []
    for chosen in ("auto", backend):
        models = Models(build_prepared_base("gemma2", torch.float64, way=chosen), ("policy",))
        with torch.no_grad(), models.use("policy"):
            rows.append(torch.cat(split_by_response(models(batch, frozenset({"logprobs"})).logprobs, batch)))
    torch.testing.assert_close(*rows, rtol=1e-10, atol=1e-10)


@pytest.mark.parametrize(
    ("backend", "reason"), [("flex", "no backward pass for flex attention"), ("flash", "CUDA devices only")]
)
def test_a_backend_that_the_device_does_not_support_raises_with_the_reason(backend: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        build_prepared_base("llama", way=backend)


def test_a_family_with_only_its_own_attention_refuses_other_backends(tmp_path) -> None:
    build_plain_model("gpt_neo").save_pretrained(tmp_path)
    assert not load_base(
        ModelSection(path=str(tmp_path), attention="eager"), build_tiny_tokenizer(), None, seed=0, device=CPU
    ).forest
    with pytest.raises(ConfigError, match="is not supported by gpt_neo"):
        load_base(ModelSection(path=str(tmp_path), attention="sdpa"), build_tiny_tokenizer(), None, seed=0, device=CPU)


def test_a_dense_mask_of_a_long_row_is_refused() -> None:
    batch = token_batch([TREES[2]] * 1100, packed=True, pad_id=0)
    with pytest.raises(ModelError, match="4096"):
        Forest.of(batch).dense(None)


@needs_gpu
@pytest.mark.parametrize("backend", ["flex", "flash"])
@pytest.mark.parametrize(("window", "softcap", "groups"), VARIANTS)
def test_fused_attention_on_a_gpu_matches_the_reference_outputs_and_gradients(
    backend: str, window: int | None, softcap: float | None, groups: int
) -> None:
    dtype = torch.float32 if backend == "flex" else torch.bfloat16
    batch = token_batch(TREES * 6, packed=True, pad_id=0)
    visible = _build_visibility_mask(batch, window).cuda()
    states = [t.requires_grad_(True) for t in _create_qkv(batch.input_ids.shape[1], groups, 1, 32, "cuda", dtype)]
    double_states = [t.detach().double().requires_grad_(True) for t in states]
    actual, _ = forest_attention(
        torch.nn.Module(), *states, attention_mask=None, sliding_window=window, softcap=softcap,
        forest=Forest.of(batch.to(torch.device("cuda")), backend),
    )  # fmt: skip
    expected = _compute_reference_attention(*double_states, visible=visible, softcap=softcap)
    bound = 2e-3 if backend == "flex" else 3e-2  # flex uses tf32 matmuls, and flash uses bfloat16.
    torch.testing.assert_close(actual.double(), expected, atol=bound, rtol=0)
    grad_output = torch.randn_like(expected)
    for ours, theirs in zip(
        torch.autograd.grad(actual, states, grad_output.to(dtype)),
        torch.autograd.grad(expected, double_states, grad_output),
        strict=True,
    ):
        assert float((ours.double() - theirs).norm() / theirs.norm()) < 5 * bound


@pytest.mark.sample("sdpa")
@pytest.mark.filterwarnings("ignore:flex_attention called without torch.compile")
@pytest.mark.parametrize("backend", ["sdpa", "eager", "flex"])
def test_a_sink_takes_its_share_of_the_softmax(backend) -> None:
    batch = token_batch(TREES, packed=True, pad_id=0)
    q, k, v = _create_qkv(batch.input_ids.shape[1], 1, size=16)
    sinks = torch.tensor([-1.0, 2.0], dtype=q.dtype, requires_grad=True)
    weights = (q @ k.mT / 4).exp() * _build_visibility_mask(batch, 4)
    expected = weights / (weights.sum(-1, keepdim=True) + sinks.exp()[:, None, None]) @ v

    forest = Forest.of(batch, backend)
    if backend == "flex":
        actual = gpu_attention.flex(q, k, v, forest.blocks(4), scaling=None, softcap=None, sinks=sinks)
    else:
        actual = forest_attention(None, q, k, v, None, sliding_window=4, forest=forest, s_aux=sinks)[0].transpose(1, 2)
    torch.testing.assert_close(actual, expected)
    torch.testing.assert_close(*(torch.autograd.grad(output.sum(), sinks) for output in (actual, expected)))


@pytest.mark.parametrize(("window", "softcap"), [(None, None), (4, None), (64, 5.0)])
def test_a_long_prompt_is_read_without_its_mask_and_gives_the_same_result(window, softcap, monkeypatch):
    generator = torch.Generator().manual_seed(0)
    query, key, value = (torch.randn(3, heads, 12, 8, generator=generator) for heads in (4, 2, 2))
    results = []
    for limit in (12, 11):
        monkeypatch.setattr("fairlead.ops.attention.MAX_MASKED_PROMPT", limit)
        mask = build_prompt_mask(3, 12, query.device)
        results.append(decode(query, key, value, mask, None, window, softcap))
    assert mask.numel() == 1
    torch.testing.assert_close(*results)
