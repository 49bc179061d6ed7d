"""The precision of matmuls is read and restored, through whichever interface the user has set it."""

import pytest
import torch

from fairlead.models.precision import use_matmul_precision
from fairlead.ops.matmul_precision import get_matmul_precision, keep_matmul_precision

BACKENDS = (torch.backends.cuda.matmul, torch.backends.mkldnn.matmul)


@pytest.fixture(autouse=True)
def _start_as_a_new_process_does():
    with keep_matmul_precision():
        torch.set_float32_matmul_precision("highest")
        for backend in BACKENDS:
            backend.fp32_precision = "none"
        yield
        torch.backends.fp32_precision = "none"


@pytest.mark.parametrize(
    ("owner", "name", "value", "expected"),
    [
        (torch.backends, "fp32_precision", "tf32", "high"),  # transformers sets this for tf32=True.
        (torch.backends.cuda.matmul, "fp32_precision", "tf32", "high"),
        (torch.backends.cuda.matmul, "allow_tf32", True, "high"),
        (torch.backends.mkldnn.matmul, "fp32_precision", "bf16", "medium"),
        (torch.backends, "fp32_precision", "ieee", "highest"),
    ],
)
@pytest.mark.parametrize("in_run", ["highest", "high", "medium"])
def test_a_run_has_its_own_precision_and_restores_the_users(owner, name, value, expected, in_run):
    setattr(owner, name, value)
    before = [backend.fp32_precision for backend in BACKENDS]
    assert get_matmul_precision() == expected

    with use_matmul_precision(in_run):
        assert get_matmul_precision() == torch.get_float32_matmul_precision() == in_run
    assert [backend.fp32_precision for backend in BACKENDS] == before and getattr(owner, name) == value


def test_the_backends_still_follow_the_general_setting_after_a_run():
    torch.backends.fp32_precision = "tf32"
    with use_matmul_precision("medium"):
        pass
    torch.backends.fp32_precision = "ieee"
    assert get_matmul_precision() == "highest"
