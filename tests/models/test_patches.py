"""Patches of forward methods apply in a fixed order, and leave no trace."""

import copy

import pytest
from torch import nn

from fairlead.models import patches
from fairlead.models.patches import Patch


class Named(nn.Module):
    def forward(self):
        return ["own"]


def wrap(patch):
    return lambda module: [patch.name, *patches.get_inner_forward(module, patch)()]


@pytest.mark.parametrize("order", [(Patch.KERNEL, Patch.TILES), (Patch.TILES, Patch.KERNEL)])
def test_patches_apply_in_one_order_and_are_removed_one_by_one(order):
    module = Named()
    attributes = set(vars(module))
    for patch in order:
        patches.install(module, patch, wrap(patch))
    assert module() == ["TILES", "KERNEL", "own"]

    patches.remove(module, order[0])
    assert module() == [order[1].name, "own"]
    patches.remove(module, order[1])
    assert set(vars(module)) == attributes


def test_a_forward_method_from_another_library_is_kept():
    module = Named()
    module.forward = foreign = lambda: ["foreign"]
    patches.install(module, Patch.TILES, wrap(Patch.TILES))
    assert module() == ["TILES", "foreign"] and patches.is_replaced(module, besides=(Patch.TILES,))
    patches.remove(module, Patch.TILES)
    assert module.forward is foreign


def test_a_patch_that_is_removed_during_a_temporary_replacement_stays_removed():
    module = Named()
    patches.install(module, Patch.KERNEL, wrap(Patch.KERNEL))
    with patches.replace_forwards({module: lambda: ["outer"]}):
        with patches.replace_forwards({module: lambda: ["inner"]}):
            patches.remove(module, Patch.KERNEL)
            assert module() == ["inner"]
        assert module() == ["outer"]
    assert module() == ["own"]


def test_the_patches_of_a_copy_compute_with_that_copy():
    module = Named()
    patches.install(module, Patch.KERNEL, lambda each: each)
    deep, shallow = copy.deepcopy(module), copy.copy(module)
    patches.rebind(shallow)
    assert (module(), deep(), shallow()) == (module, deep, shallow)
