"""A model is packed if a check proves that this is right. Most planted faults do not show in short texts."""

import pytest
import torch
from transformers import masking_utils
from transformers.models.llama import modeling_llama

from fairlead.models.fast import attention
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from tests.census.check import CPU, compare_gradients
from tests.census.models import build_model, build_tokenizer
from tests.models.packed_families import FAMILIES, build_family
from tests.rollout.sampling.responses import assert_same, sample

LONG = {"max_position_embeddings": 32768, "num_hidden_layers": 2}


def find_reason(model):
    """Return why a model is not packed in bfloat16, or None if it is."""
    base = prepare(model.to(torch.bfloat16), build_tokenizer(), None, CPU)
    assert len(base.notes) == (not base.forest) and base.fast_paths.allows("chunked_head")
    return base.fast_paths.as_dict()["packing"]["reason"]


@pytest.mark.sample("gemma4", "gpt_oss")
@pytest.mark.parametrize("family", FAMILIES)
def test_packed_rows_give_the_gradients_of_transformers(family):
    assert compare_gradients(build_family(family)).forest
    assert find_reason(build_family(family)) is None


@pytest.mark.sample("gemma4", "gpt_oss")
@pytest.mark.parametrize("family", FAMILIES)
def test_continuous_batching_gives_the_responses_of_the_models_own_cache(family):
    models = Models(prepare(build_family(family), build_tokenizer(), None, CPU), ("policy",))
    actual = sample(models, num_samples=1)
    assert models.fast_paths.as_dict()["continuous_batching"]["used"]
    models.fast_paths.disable("continuous_batching", "for comparison", quiet=True)
    assert_same(actual, sample(models, num_samples=1), 1e-4)


@pytest.mark.parametrize("size", [1e-6, 0.0])
@pytest.mark.parametrize("layer", [0, -1])
def test_a_leak_below_the_rounding_of_16_bits_is_found(size, layer):
    """Training could turn a weight of zero into a real leak."""
    model = build_model("llama")
    model.model.layers[layer].mlp.register_forward_hook(lambda _, __, states: states + size * states.detach().cumsum(1))
    assert find_reason(model) == "tokens also interact outside attention"


def test_an_embedding_of_the_preceding_token_is_found():
    model = build_model("llama")

    def add_preceding(module, inputs, states):
        return states + 0.01 * module.weight[torch.nn.functional.pad(inputs[0], (1, -1))]

    model.get_input_embeddings().register_forward_hook(add_preceding)
    assert "depend on its neighbours" in find_reason(model)


def test_positions_from_a_table_of_row_indices_are_found():
    model, indices = build_model("llama"), torch.arange(99)[None]
    rotary = model.model.rotary_emb.forward
    model.model.rotary_emb.forward = lambda states, position_ids: rotary(states, indices[:, : states.shape[1]])
    assert "its place in the row" in find_reason(model)


def test_a_scale_that_begins_after_thousands_of_tokens_of_the_row_is_found():
    model = build_model("llama", **LONG)
    projection = model.model.layers[1].self_attn.q_proj
    projection.register_forward_hook(
        lambda _, __, states: states * (1 + torch.arange(states.shape[1])[:, None] // 8192)
    )
    assert "counts the tokens of a row" in find_reason(model)


@pytest.mark.parametrize("create", ["create_sliding_window_causal_mask", "create_chunked_causal_mask"])
def test_a_long_window_or_chunk_that_only_the_mask_knows_is_found(create, monkeypatch):
    monkeypatch.setattr(modeling_llama, "create_causal_mask", getattr(masking_utils, create))
    model = build_model("llama", sliding_window=4096, attention_chunk_size=8192, **LONG)
    assert "not a causal one without a window" in find_reason(model)


def test_a_long_window_that_is_off_by_one_is_found():
    model = build_model("gpt_oss", sliding_window=4096)
    model.model.layers[0].self_attn.sliding_window += 1
    assert "with a window of 4,097" in find_reason(model)


def test_an_argument_that_only_the_models_own_attention_reads_is_found(monkeypatch):
    own = modeling_llama.eager_attention_forward
    monkeypatch.setattr(modeling_llama, "eager_attention_forward", lambda *args, top_keys=0, **kw: own(*args, **kw))
    model = build_model("llama")
    layer = model.model.layers[-1].self_attn
    layer.register_forward_pre_hook(lambda _, args, kwargs: (args, kwargs | {"top_keys": 2048}), with_kwargs=True)
    assert "the argument top_keys" in find_reason(model)


@pytest.mark.parametrize(
    ("family", "wrong"),
    [
        ("gpt_oss", {"s_aux": None}),
        ("gemma2", {"softcap": None}),
        ("mistral", {"sliding_window": None}),
        ("mistral", {"sliding_window": 4097}),
    ],
)
def test_packed_attention_that_mistakes_sinks_caps_or_long_windows_is_found(family, wrong, monkeypatch):
    assert find_reason(build_model(family)) is None
    attend = attention.forest_attention
    monkeypatch.setattr(attention, "forest_attention", lambda *args, **options: attend(*args, **options | wrong))
    assert "differ" in find_reason(build_model(family))
    monkeypatch.undo()
    attention.register()


def test_a_lost_gradient_of_a_shared_prompt_is_found(monkeypatch):
    join = attention._join
    monkeypatch.setattr(
        attention, "_join", lambda pieces, spans: join(pieces, spans).detach() if spans[1:] else join(pieces, spans)
    )
    assert "its gradient differs" in find_reason(build_model("llama"))


@pytest.mark.sample("lfm2", "deepseek_v32")
@pytest.mark.parametrize("family", ["lfm2", "qwen3_5", "granitemoehybrid", "deepseek_v32"])
def test_the_plan_forecasts_that_hybrid_models_are_packed_and_sparse_ones_are_not(family):
    model = build_model(family)
    assert (find_reason(model) is None) == attention.can_pack(model.config) == (family != "deepseek_v32")


def test_a_recurrent_layer_that_is_not_recognised_is_found_as_a_leak(monkeypatch):
    monkeypatch.setattr("fairlead.models.fast.recurrent.is_mixer", lambda _: False)
    assert find_reason(build_model("lfm2")) == "tokens also interact outside attention"
