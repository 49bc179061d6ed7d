"""Tests that the module tree counts each parameter once, includes heads, and groups identical layers into ranges.

The expected counts are derived from the shapes.
"""

from __future__ import annotations

import torch
from tests.tiny import build_tiny_base, build_tiny_models
from torch import nn

from fairlead.config import AdapterSection, ModelSection
from fairlead.models.roles import Models
from fairlead.run.memory.plan import META, build_meta_base
from fairlead.run.memory.sizes import parameter_sizes
from fairlead.run.memory.tree import Node, build_tree, iter_tree_lines

OPT_ATTENTION = ("q_proj", "k_proj", "v_proj", "out_proj")


def build_nodes_by_line(module: nn.Module) -> dict[str, Node]:
    trained = [p for p in module.parameters() if p.requires_grad]
    return {
        branches + node.name: node
        for branches, node in iter_tree_lines(build_tree(module, trained, parameter_sizes(module), "m"))
    }


def test_the_trlx_example_includes_the_value_head_that_trlx_omits() -> None:
    """The example is OPT-1.3B with rank 8 on the attention of the last two layers, plus a two-layer value head."""
    model = build_meta_base(ModelSection(path="opt-1.3b"), torch.device("cpu")).model
    model.requires_grad_(False)
    with META:
        for layer in model.model.decoder.layers[22:]:
            for name in OPT_ATTENTION:
                projection = getattr(layer.self_attn, name)
                projection.lora_A = nn.Linear(2048, 8, bias=False)
                projection.lora_B = nn.Linear(8, 2048, bias=False)
        head = nn.Sequential(nn.Linear(2048, 4096), nn.ReLU(), nn.Linear(4096, 1))
    nodes = build_nodes_by_line(nn.ModuleDict({"network": model, "value": head}))
    total = nodes["m"]
    assert nodes["├─ network"].parameters == 1_316_020_224 and nodes["├─ network"].trainable == 262_144
    assert nodes["└─ value"].trainable == 8_396_801
    assert total.trainable == 8_658_945
    assert f"{262_144 / 1_316_020_224:.2%}" == "0.02%"  # The figure that trlx printed.
    assert f"{total.trainable / total.parameters:.2%}" == "0.65%"  # The correct figure.
    ranges = {name.split()[-1]: node.kind for name, node in nodes.items() if "OPTDecoderLayer" in node.kind}
    assert ranges == {"0-21": "OPTDecoderLayer", "22-23": "OPTDecoderLayer"}


def test_adapters_on_the_last_layers_split_the_layer_range() -> None:
    section = AdapterSection(rank=2, target_modules=("q_proj",), last_n_layers=2)
    models = Models(build_tiny_base(num_layers=5), ("policy",), adapter=section)
    nodes = build_nodes_by_line(models)
    layers = {node.name: node.trainable for node in nodes.values() if node.kind == "LlamaDecoderLayer"}
    assert layers == {"0-2": 0, "3-4": 2 * (2 * 32 + 32 * 2)}
    rank = next(node for node in nodes.values() if node.name == "lora_A.policy")
    assert rank.shapes == ("2 x 32",) and rank.trainable == rank.parameters == 2 * 64 and rank.bytes == 4 * 2 * 64


def test_a_tied_head_is_counted_once_and_marked_as_tied() -> None:
    tied = build_tiny_base().model
    nodes = build_nodes_by_line(tied)
    assert nodes["m"].parameters == sum(p.numel() for p in tied.parameters())
    assert nodes["└─ lm_head"].tied and nodes["└─ lm_head"].parameters == 0


def test_the_tree_of_all_roles_matches_their_parameter_counts() -> None:
    role_models = build_tiny_models(("policy", "reference", "value"), lora=True)
    node = build_tree(role_models, role_models.trainable.values(), parameter_sizes(role_models))
    assert node.parameters == role_models.parameter_counts()["total"]
    assert node.trainable == sum(p.numel() for p in role_models.parameters() if p.requires_grad)
    assert any(child.name == "heads.value.linear" for _, child in iter_tree_lines(node))


def test_layers_shared_with_another_model_are_shown_once() -> None:
    """This is the layout of a reference that has a frozen copy of the last layers on a shared backbone."""
    trunk, policy_top, frozen_top = (nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)) for _ in range(3))
    frozen_top.requires_grad_(False)
    nodes = build_nodes_by_line(
        nn.ModuleDict({"policy": nn.Sequential(trunk, policy_top), "reference": nn.Sequential(trunk, frozen_top)})
    )
    assert nodes["m"].parameters == 3 * 2 * 20 and nodes["m"].trainable == 2 * 2 * 20
    shared = nodes["   ├─ 0"]
    assert (shared.parameters, shared.tied, shared.children) == (0, True, ())
    assert nodes["└─ reference"].parameters == 2 * 20
