"""Gives the models of a run the fast paths of their passes that the `Backend` asks for, each after its check."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.architecture import get_max_positions
from fairlead.models.fast import pass_graphs, recurrent
from fairlead.models.fast.accuracy import ERROR_MULTIPLE, MIN_HALF_ERROR, Expected, require_close
from fairlead.models.fast.fast_paths import COMPILED_LAYERS, JOINED_PROJECTIONS, make_probe_ids, probe_mode
from fairlead.models.fast.layer_check import build_stack
from fairlead.models.lm_head import head_logprobs
from fairlead.models.lora.targets import find_decoder_layers
from fairlead.models.roles import Models
from fairlead.models.roles.networks import count_weights
from fairlead.ops.logprobs import rows_per_chunk
from fairlead.types import TokenBatch
from fairlead.utils import devices

if TYPE_CHECKING:
    from fairlead.models.architecture import Network

PROBE_TEXTS = 8
PROBE_LENGTH = 128
"""The compiler tunes its kernels for the first batch that it sees, so the probe is about as large as a real one."""
LAUNCH_SECONDS = 1e-3
"""About the time in which Python launches the kernels of one layer, forward and backward."""


def install_pass_paths(models: Models, *, owns_weights: bool = True) -> None:
    """Check and install the fast paths. With sharded weights, all ranks must call this together.

    Unless the run ``owns_weights``, they stay where they are: moving them would leave a second copy with their owner.
    """
    backend = models.backend
    paths = models.fast_paths
    if models.is_encoder or not (backend.joins_projections or devices.has_cuda_kernels(backend.device)):
        return

    roles = _list_role_of_each_network(models)
    with models.gathered_weights():
        attention_backends = _check_attention(models)
        # The model's own forward method, which the other models need, does not go through these paths.
        if not paths.allows("chunked_head"):
            return

        if backend.compiles:
            paths.check(COMPILED_LAYERS, partial(_compile, models, roles), is_repeated=True)
        if backend.joins_projections and models.is_peft and not models.stacks:
            paths.check(JOINED_PROJECTIONS, partial(_build_stacks, models, roles, compiles=False), is_repeated=True)

    if owns_weights and not models.shards.is_sharded:
        for stack in models.stacks.values():
            stack.make_weights_adjacent()

    # Only this kernel of attention takes the layout of a batch as tensors, and a replay would skip FSDP's hooks.
    has_tensor_layout = attention_backends == {"flash"} and not recurrent.is_hybrid(models.causal)
    if backend.captures_graphs and has_tensor_layout and not models.shards.is_sharded:
        models.graphs = {network: _open_graphs(models, network) for network in roles}
        if not paths.check(pass_graphs.PATH, partial(_check_graphs, models), is_repeated=True):
            models.graphs = {}


def _build_probe(models: Models, num_texts: int = PROBE_TEXTS, length: int = PROBE_LENGTH) -> TokenBatch:
    """Return texts of different lengths. If rows are packed, each text has two responses that share its prompt."""
    length = min(length, get_max_positions(models.causal.config) or length)
    ids = make_probe_ids(models.causal, num_texts * length).view(num_texts, length).tolist()
    cuts = [length // 2 + number % (length // 4) for number in range(num_texts)]
    trees = [Tree(row[:3], (row[3:cut], row[cut:])) for row, cut in zip(ids, cuts, strict=True)]
    return token_batch(trees, packed=models.forest, pad_id=0).to(models.device)


def _list_role_of_each_network(models: Models) -> dict[Network, str]:
    roles: dict[Network, str] = {}
    for role in (models.main, *models.roles):
        with models.use(role):
            roles.setdefault(models.active_network(), role)
    return roles


@torch.no_grad()
def _check_attention(models: Models) -> set[str]:
    """Run a short pass, in which each layer checks its kernel of attention. Return the backends that they have used."""
    if not models.forest:
        return set()
    batch = token_batch([Tree((0,), [(0,), (1,)])], packed=True, pad_id=0).to(models.device)
    with models.use(models.main), models.autocast(), devices.fork_rng(models.device):
        network = models.active_network()
        inputs = models.build_inputs(network, batch)
        models.get_backbone(network)(position_ids=batch.position_ids, use_cache=False, **inputs)
    return inputs["forest"].backends


def _compile(models: Models, roles: dict[Network, str]) -> None:
    if "policy" in models.roles:
        _check_head(models)
    _build_stacks(models, roles, compiles=True)
    models.compiles_head = "policy" in models.roles


def _build_stacks(models: Models, roles: dict[Network, str], *, compiles: bool) -> None:
    stacks = {}
    for network, role in roles.items():
        with models.use(role):
            stacks[network] = build_stack(models, _build_probe(models), compiles=compiles)
    models.stacks = stacks


def _check_head(models: Models) -> None:
    """Compare a full chunk of log-probabilities, and their gradients, with those of the same code uncompiled."""
    network = models.causal
    vocab_size, width = network.get_output_embeddings().weight.shape  # pyright: ignore
    num_rows = min(1024, rows_per_chunk(vocab_size, on_gpu=devices.is_accelerator(models.device)))
    generator = torch.Generator().manual_seed(0)
    hidden = torch.randn(num_rows, width, generator=generator).to(models.device, models.backend.compute_dtype)
    targets = torch.randint(vocab_size, (num_rows,), generator=generator).to(models.device)

    def differentiate(*, is_compiled: bool) -> list[Tensor]:
        states = hidden.clone().requires_grad_()
        logprobs, _ = head_logprobs(network, states, targets, uniform=True, is_compiled=is_compiled)
        return [logprobs.detach(), *torch.autograd.grad(logprobs.sum(), states)]

    with models.use("policy"), probe_mode(network), torch.enable_grad():
        expected = Expected.of(partial(differentiate, is_compiled=False), is_half=hidden.dtype.itemsize < 4)
        expected.require(differentiate(is_compiled=True))


def _open_graphs(models: Models, network: Any) -> pass_graphs.PassGraphs:
    """Use graphs up to the size at which the matmuls of a layer take as long as launching it."""
    name, num_layers = find_decoder_layers(network)
    layer_weights = sum(count for _, count in count_weights(network.get_submodule(name))) / num_layers
    operations_per_token = 4 * layer_weights  # A multiplication and an addition, forward and backward.
    max_tokens = LAUNCH_SECONDS * devices.estimate_matmul_rate(models.device) / operations_per_token
    return pass_graphs.PassGraphs(models.get_backbone(network), models.device, models.fast_paths, int(max_tokens))


def _check_graphs(models: Models) -> None:
    """Replay a batch on the graphs of another one, which exposes any input that was recorded as a constant."""
    network = models.causal
    weights = [weight for weight in models.get_backbone(network).parameters() if weight.requires_grad]
    first, second = (_build_probe(models, num_texts, length=32) for num_texts in (3, 4))

    def differentiate(batch: Any) -> list[Tensor]:
        with models.autocast():
            hidden = models.run_backbone(network, batch)
        if not hidden.requires_grad:
            return [hidden]
        direction = torch.randn(hidden.shape, generator=torch.Generator().manual_seed(0))
        direction = devices.send(direction, hidden.device).to(hidden.dtype)
        gradients = torch.autograd.grad(hidden, weights, direction, materialize_grads=True)
        return [hidden.detach(), torch.stack([each.norm() for each in gradients])]

    with models.use(models.main), probe_mode(network), torch.enable_grad():
        with devices.forbid_synchronisation():  # It would abort a capture, which is harder to recover from.
            launched = differentiate(second)
        for _ in range(pass_graphs.CAPTURE_AFTER - 1):
            differentiate(first)
        replayed = differentiate(second)

    models.graphs[network].release()
    for actual, expected in zip(replayed, launched, strict=True):
        require_close(actual, expected, ERROR_MULTIPLE * MIN_HALF_ERROR)  # Both have run the same kernels.
