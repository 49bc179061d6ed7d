"""Joined projections, compiled layers and replayed passes compute what the plain layers do.

Most tests trace the layers with torch's compiler but run the graph without generating code, which takes much longer.
"""

import functools
from dataclasses import replace

import pytest
import torch

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast import frozen_product, pass_graphs
from fairlead.models.fast.accuracy import compute_relative_error
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.ops import compilation
from fairlead.training.fast_passes import install_pass_paths
from fairlead.utils import devices
from tests.census.models import build_model, build_tokenizer, save_checkpoint
from tests.devices import cuda_stand_ins
from tests.devices.cuda_stand_ins import RecordedGraph
from tests.tiny import TREES, collect_gradients, randomize_weights

LORA = AdapterSection(rank=4)
LOGPROBS = frozenset({"logprobs"})
OTHER_TREES = [Tree((4, 9, 7), (tuple(range(10, 50)),)), Tree((8, 8), ((5, 6, 1),))]
GROUPED_HEADS = {"num_hidden_layers": 2, "num_key_value_heads": 2, "initializer_range": 0.1}
FAMILIES = {
    "llama": GROUPED_HEADS,
    "qwen2": GROUPED_HEADS,
    "mistral": GROUPED_HEADS | {"sliding_window": 8},
    "gemma2": GROUPED_HEADS | {"sliding_window": 8, "attn_logit_softcapping": 2.0},
    "phi3": GROUPED_HEADS,
    "gpt2": {"num_hidden_layers": 2, "attn_pdrop": 0.0, "resid_pdrop": 0.0, "embd_pdrop": 0.0},
    **{name: {} for name in ("qwen3", "gemma3", "gemma4", "qwen3_moe", "mixtral", "gpt_oss", "qwen3_5", "lfm2")},
}


@pytest.fixture
def gpu_kernels(monkeypatch):
    cuda_stand_ins.imitate_kernels(monkeypatch)


def build(family="llama", roles=("policy",), *, dtype=torch.float32, **options):
    model = build_model(family, **FAMILIES[family] | options.pop("settings", {})).to(dtype)
    if dtype != torch.float32:
        options["autocast"] = dtype
    models = Models(prepare(model, build_tokenizer(), None, devices.CPU), roles, **{"adapter": LORA} | options)
    if models.is_peft:
        randomize_weights(models)
    return models


def speed_up(models, *, compiles=True):
    """Install the fast paths, and return the notices of those that fell back."""
    notices = []
    models.fast_paths.notify = notices.append
    models.backend = replace(models.backend, compiles=compiles)
    install_pass_paths(models)
    return notices


def differentiate(models, trees=TREES):
    """Return the log-probabilities, and all gradients as one vector."""
    batch = token_batch(trees, packed=models.forest, pad_id=0)
    weights = torch.randn(batch.input_ids.shape, generator=torch.Generator().manual_seed(0))
    models.zero_grad()
    with models.use("policy"):
        logprobs = models(batch, LOGPROBS).logprobs
        (logprobs * weights).sum().backward()
    return logprobs.detach(), torch.cat([each.flatten() for each in collect_gradients(models).values()])


def assert_close(actual, expected, bound=1e-4):
    assert max(map(compute_relative_error, actual, expected)) <= bound


@torch.no_grad()
def score(models, role, trees=TREES):
    with models.use(role):
        return models(token_batch(trees, packed=models.forest, pad_id=0), LOGPROBS).logprobs


# --- compiled layers ---


@pytest.mark.sample("llama")
@pytest.mark.parametrize("family", FAMILIES)
def test_compiled_layers_give_the_plain_losses_and_gradients(family, traced_graphs):
    models = build(family)
    expected = [differentiate(models, trees) for trees in (TREES, OTHER_TREES)]
    assert speed_up(models) == []
    assert models.stacks and models.compiles_head
    for trees, plain in zip((TREES, OTHER_TREES), expected, strict=True):
        assert_close(differentiate(models, trees), plain)


@pytest.mark.slow
@pytest.mark.parametrize("adapter", [LORA, None], ids=["lora", "all weights"])
def test_generated_kernels_are_as_accurate_in_bfloat16_as_the_plain_layers(adapter, gpu_kernels):
    exact = differentiate(build(adapter=adapter))
    models = build(adapter=adapter, dtype=torch.bfloat16) if adapter else build(adapter=None, autocast=torch.bfloat16)
    plain_error = max(map(compute_relative_error, differentiate(models), exact))
    assert speed_up(models) == []
    assert all(twin.uses_varlen for twin in models.stacks[models.causal].twins)
    assert_close(differentiate(models), exact, 2 * plain_error)


@pytest.mark.sample("lora")
@pytest.mark.parametrize("adapter", [LORA, None], ids=["lora", "all weights"])
def test_one_graph_serves_all_layers_lengths_roles_and_modes(adapter, gpu_kernels, traced_graphs):
    options = (
        {"adapter": adapter, "dtype": torch.bfloat16} if adapter else {"adapter": None, "autocast": torch.bfloat16}
    )
    models = build(roles=("policy", "reference"), **options)
    expected = score(models, "reference")
    num_graphs = compilation.count_graphs()
    assert speed_up(models) == []
    assert compilation.count_graphs() - num_graphs == 2  # The layer and the head.

    models.compiles_head = False
    assert_close([score(models, "reference")], [expected], 0.02)
    for trees in (TREES, OTHER_TREES, TREES * 4):
        differentiate(models.train(), trees)
        score(models.eval(), "policy", trees)
        score(models, "reference", trees)
    models.train().enable_checkpointing()
    differentiate(models)
    assert compilation.count_graphs() - num_graphs == 2


def test_an_untrained_policy_rounds_exactly_as_its_reference(gpu_kernels):
    models = build(roles=("policy", "reference"), dtype=torch.bfloat16)
    for name, weight in models.trainable.items():
        weight.data *= "lora_B" not in name
    speed_up(models, compiles=False)
    assert torch.equal(differentiate(models)[0], score(models, "reference"))


@pytest.mark.sample("checkpointing")
@pytest.mark.parametrize(
    "options",
    [
        {"gradient_checkpointing": True},
        {"adapter": None, "gradient_checkpointing": True},
        {"adapter": None, "num_layers_unfrozen": 1},
        {"adapter": AdapterSection(rank=20, target_modules=("q_proj", "v_proj"), last_n_layers=1)},
        {"adapter": AdapterSection(method="rslora", modules_to_save=("input_layernorm",))},
        {"adapter": AdapterSection(method="dora", rank=4)},
    ],
    ids=["checkpointing", "all weights", "last layer", "some projections", "saved norms", "dora"],
)
def test_other_ways_to_train_give_the_plain_gradients(options, traced_graphs):
    models = build(**options)
    expected = differentiate(models)
    assert speed_up(models) == []
    assert_close(differentiate(models), expected)


@pytest.mark.sample("4bit-False")
@pytest.mark.parametrize("compiles", [False, True])
@pytest.mark.parametrize("bits", ["4bit", "8bit"])
def test_quantised_projections_are_joined(bits, compiles, gpu_kernels, traced_graphs, tmp_path):
    folder = save_checkpoint("llama", tmp_path, **GROUPED_HEADS)
    adapter = AdapterSection(rank=4, target_modules=("q_proj", "up_proj"))
    section = ModelSection(path=folder, adapter=adapter, quantize=bits, dtype="bfloat16")
    base = load_base(section, build_tokenizer(), None, seed=0, device=devices.CPU)
    models = Models(base, ("policy",), adapter=adapter, autocast=torch.bfloat16)
    randomize_weights(models)
    expected = differentiate(models)

    num_graphs = compilation.count_graphs()
    assert speed_up(models, compiles=compiles) == []
    assert [len(group.members) for group in models.stacks[models.causal].twins[0].groups] == [3, 1, 2, 1]
    assert compilation.count_graphs() - num_graphs == 2 * compiles
    assert_close(differentiate(models), expected, 0.05)


@pytest.mark.sample("adapter")
@pytest.mark.parametrize("place", ["adapter", "attention"])
def test_dropout_is_applied_only_in_training_and_repeated_in_the_backward_pass(place, traced_graphs):
    adapter = AdapterSection(rank=4, dropout=0.5 * (place == "adapter"))
    models = build(adapter=adapter, compared=False, settings={"attention_dropout": 0.5 * (place == "attention")})
    expected = score(models.eval(), "policy")
    assert speed_up(models.train()) == []
    assert_close([score(models.eval(), "policy")], [expected])

    def differentiate_with_seed():
        torch.manual_seed(0)
        return differentiate(models.train())

    logprobs, gradient = differentiate_with_seed()
    assert compute_relative_error(logprobs, expected) > 1e-3

    # The gradient predicts the change of the loss only if both passes drop the same values.
    step = 1e-2 * gradient / gradient.norm()
    weights = torch.nn.utils.parameters_to_vector(models.trainable.values())
    torch.nn.utils.vector_to_parameters(weights + step, models.trainable.values())
    direction = torch.randn(logprobs.shape, generator=torch.Generator().manual_seed(0))
    change = ((differentiate_with_seed()[0] - logprobs) * direction).sum()
    assert float(change) == pytest.approx(float(gradient @ step), rel=0.05)


def test_a_joined_product_keeps_an_update_below_its_rounding_step():
    generator = torch.Generator().manual_seed(0)
    layers = [torch.nn.Linear(64, 128, bias=False, dtype=torch.bfloat16).requires_grad_(False) for _ in range(2)]
    handle = compilation.create_handle(frozen_product.JoinedWeights(layers))
    rows, reduced, up = (
        torch.randn(shape, generator=generator).bfloat16() for shape in ((512, 64), (512, 16), (256, 16))
    )
    before = frozen_product.multiply(rows, None, None, handle, 256).float()
    up *= 0.05 * torch.finfo(torch.bfloat16).eps * before.std() / 4

    change = frozen_product.multiply(rows, reduced, up, handle, 256).float() - before
    update = reduced.float() @ up.float().T
    assert float((change * update).sum() / update.square().sum()) == pytest.approx(1, abs=0.1)


def test_joined_weights_are_read_in_place_and_keep_their_values(gpu_kernels):
    models = build()
    before = {name: weight.clone() for name, weight in models.state_dict().items()}
    speed_up(models, compiles=False)
    group = models.stacks[models.causal].twins[0].groups[0]
    assert group.weights.read(torch.float32).data_ptr() == group.members[0].weight.data_ptr()
    assert all(torch.equal(weight, before[name]) for name, weight in models.state_dict().items())


# --- falling back ---


def test_without_a_compiler_the_layers_fall_back_with_one_notice(monkeypatch):
    def fail(*_):
        raise RuntimeError("Failed to find C compiler")

    compile_graph = functools.partial(torch.compile, backend=fail)
    monkeypatch.setattr(torch, "compile", lambda function, options, **kwargs: compile_graph(function, **kwargs))
    models = build()
    expected = differentiate(models)
    (notice,) = speed_up(models)
    assert notice.startswith("the layers are not compiled")
    assert_close(differentiate(models), expected)


def test_a_product_with_a_wrong_gradient_is_not_used(gpu_kernels, monkeypatch):
    read = frozen_product.JoinedWeights.read
    scale = iter([1.0] * 4 + [1.1] * 4)  # The four groups of the forward pass, and then those of the backward pass.
    monkeypatch.setattr(frozen_product.JoinedWeights, "read", lambda *args: read(*args) * next(scale))
    models = build()
    (notice,) = speed_up(models, compiles=False)
    assert "joined_projections: its results differ" in notice and not models.stacks


# --- replayed passes ---


@pytest.fixture
def graphs(gpu_kernels, monkeypatch):
    cuda_stand_ins.imitate_graphs(monkeypatch)


@pytest.mark.parametrize("adapter", [LORA, None], ids=["lora", "all weights"])
def test_replayed_passes_follow_the_batch_the_weights_and_the_role(adapter, graphs):
    models = build(roles=("policy", "reference"), adapter=adapter, autocast=torch.bfloat16)
    assert speed_up(models, compiles=False) == []
    RecordedGraph.captures = RecordedGraph.replays = 0

    for seed, trees in enumerate([TREES, OTHER_TREES, TREES * 3]):
        randomize_weights(models, 0.1, seed)
        replayed = [*differentiate(models, trees), score(models, "reference", trees)]
        captured, models.graphs = models.graphs, {}
        assert_close(replayed, [*differentiate(models, trees), score(models, "reference", trees)], 0.02)
        models.graphs = captured
    assert (RecordedGraph.captures, RecordedGraph.replays) == (3, 6)


def test_a_replay_gives_the_same_bits_as_the_first_call(graphs):
    models = build(dtype=torch.bfloat16)
    speed_up(models, compiles=False)
    first, second = (differentiate(models) for _ in range(2))
    assert all(map(torch.equal, first, second))


def test_two_passes_can_wait_for_one_backward_pass(graphs):
    models = build(dtype=torch.bfloat16)
    speed_up(models, compiles=False)
    batches = [token_batch(trees, packed=True, pad_id=0) for trees in (TREES, OTHER_TREES)]

    def compute_gradient(*, is_joint):
        models.zero_grad()
        with models.use("policy"):
            losses = (models(batch, LOGPROBS).logprobs.sum() for batch in batches)
            for loss in [sum(losses)] if is_joint else losses:
                loss.backward()
        return collect_gradients(models).values()

    expected = compute_gradient(is_joint=False)
    assert_close(compute_gradient(is_joint=True), expected, 0.02)


def test_graphs_are_dropped_when_a_weight_moves_or_memory_runs_out(graphs):
    models = build(dtype=torch.bfloat16)
    speed_up(models, compiles=False)
    expected, _ = [differentiate(models) for _ in range(2)]
    for weight in models.trainable.values():
        weight.data, old = weight.data.clone(), weight.data
        old.fill_(torch.nan)
    assert all(map(torch.equal, differentiate(models), expected))

    assert devices.release_optional_memory()
    RecordedGraph.replays = 0
    assert_close(differentiate(models), expected, 0.02)
    assert RecordedGraph.replays == 0


def test_batches_are_padded_to_few_sizes():
    sizes = [pass_graphs.round_up_tokens(length) for length in range(1, 8193)]
    assert sorted(set(sizes)) == [512, 1024, 1536, 2048, 2560, 3072, 3584, 4096, 5120, 6144, 7168, 8192]
    assert all(size >= length for length, size in enumerate(sizes, 1))
