"""Compares the weights of two runs."""

import torch
from safetensors.torch import load_file


def assert_same_weights(*runs):
    torch.testing.assert_close(
        *(load_file(run / "model" / "adapter_model.safetensors") for run in runs), atol=1e-6, rtol=0
    )
