import torch

from fairlead.run.memory.meta_cache import call_operator

aten = torch.ops.aten
MATRIX = torch.empty(4, 6, dtype=torch.int64, device="meta")


def describe(tensor):
    return tensor.shape, tensor.stride(), tensor.dtype, tensor.untyped_storage() is MATRIX.untyped_storage()


def test_a_remembered_result_has_the_layout_and_the_storage_of_a_computed_one():
    calls = [
        (aten.mul.Tensor, MATRIX, 1),
        (aten.mul.Tensor, MATRIX, 1.0),
        (aten.mul.Tensor, MATRIX.view(6, 4).T, 1),
        (aten.mul_.Tensor, MATRIX, 2),
        (aten._unsafe_view.default, MATRIX, [24]),
    ]
    for operator, *args in calls * 2:
        assert describe(call_operator(operator, args, {})) == describe(operator(*args))
