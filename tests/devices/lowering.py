"""Compiles Fairlead's flex attention for a given GPU model on a machine without a GPU.

Usage: python -m tests.devices.lowering CARD [FAMILY ...]

Inductor's CUDA lowering runs on CPU tensors, and Triton allocates the kernel's shared memory for the card. No kernel is
executed. This uses private interfaces of the pinned torch and Triton.
"""

import contextlib
import functools
import importlib
import inspect
import sys

import torch
import torch._inductor.lowering
import torch.nn.attention.flex_attention as flex_api
import torch.utils._triton
from functorch.compile import make_boxed_func
from torch._inductor.choices import InductorChoices
from torch._inductor.codecache import PyCodeCache
from torch._inductor.compile_fx import compile_fx, compile_fx_inner
from torch._inductor.template_heuristics.triton import CUDAConfigHeuristic
from triton._C.libtriton import ir, nvidia, passes
from triton.backends.compiler import GPUTarget
from triton.compiler.compiler import ASTSource, make_backend

from fairlead.models.fast import attention_check, gpu_attention
from fairlead.models.fast.fast_paths import MismatchError
from fairlead.models.fast.forest import Forest
from fairlead.utils import devices

CARDS = {"T4": (75, 65536), "A100": (80, 166912), "RTX4090": (89, 101376), "H100": (90, 232448)}
"""Compute capability, and bytes of shared memory per block."""
SHAPES = {
    "qwen3,mixtral,mistral3": (32, 8, 128, None),
    "qwen3_moe": (32, 4, 128, None),
    "gpt_oss": (64, 8, 64, 128, True),
    "qwen3_5": (16, 4, 256, None),
    "lfm2": (32, 8, 64, None),
    "granitemoehybrid": (12, 4, 128, None),
    "gemma3": (8, 4, 256, 1024),
    "gemma4": (8, 1, 256, 512),
    "gemma4_global": (8, 1, 512, None),
}
"""Heads, key heads, head dimension, window, and whether there are sinks."""
LENGTHS = (100, 1000)
"""Lengths to compile in addition to the check's 300 tokens. The second uses dynamic shapes, as a run does."""


class Lowered(BaseException):
    """Ends the compilation once the kernel is known to fit."""


def allocate_shared_memory(request, capability):
    kernel = getattr(PyCodeCache.load_by_key_path(request.module_cache_key, request.module_path), request.kernel_name)
    meta, target = kernel.triton_meta, GPUTarget("cuda", capability, 32)
    pointers = [index for index, kind in enumerate(meta["signature"].values()) if kind.startswith("*")]
    attributes = meta["configs"][0] | {(index,): [["tt.divisibility", 16]] for index in pointers}  # As on CUDA.
    backend, context = make_backend(target), ir.context()
    options = backend.parse_options(
        {"num_warps": request.num_warps, "num_stages": request.num_stages, "sanitize_overflow": False}
    )
    ir.load_dialects(context)
    backend.load_dialects(context)
    source = ASTSource(kernel.fn, meta["signature"], meta["constants"], attributes)
    module = source.make_ir(
        target, options, backend.get_codegen_implementation(options), backend.get_module_map(), context
    )
    module = backend.make_ttgir(backend.make_ttir(module, {}, options, capability), {}, options, capability)
    assert ("nvidia_mma" in str(module)) == (capability >= 80), "`auto` assumes that a T4 gets no tensor cores"
    manager = ir.pass_manager(module.context)
    passes.ttgpuir.add_combine_tensor_select_and_if(manager)
    passes.ttgpuir.add_allocate_warp_groups(manager)
    passes.convert.add_scf_to_cf(manager)
    passes.gluon.add_inliner(manager)
    nvidia.passes.ttgpuir.add_allocate_shared_memory_nv(manager, capability, 87)
    manager.run(module, "allocate")
    return module.get_int_attr("ttg.shared")


def imitate_card(capability, limit):
    attention, decoding = (
        importlib.import_module(f"torch._inductor.kernel.flex.flex_{name}") for name in ("attention", "decoding")
    )
    source = inspect.getsource(inspect.unwrap(attention.flex_attention)).split("\n", 1)[1]
    source = source.replace("def flex_attention(", "def lower_cpu(")
    exec(source.replace('query.get_device().type == "cpu"', "False"), vars(attention))

    def select(name, choices, *args, **kwargs):
        assert choices, f"{name} has no kernel for this shape"
        if (needed := allocate_shared_memory(choices[0].bmreq, capability)) > limit:
            raise RuntimeError(f"out of resource: shared memory, required {needed}, limit {limit}")
        raise Lowered

    attention.autotune_select_algorithm = decoding.autotune_select_algorithm = select
    decoding.get_split_k = lambda *_: 8
    torch._inductor.config.cpu_backend, torch._inductor.config.force_disable_caches = "triton", True
    torch.utils._triton.triton_hash_with_backend = lambda: "none"
    torch.cuda.get_device_capability = lambda *_: divmod(capability, 10)
    InductorChoices.get_config_heuristics = lambda *_: CUDAConfigHeuristic()
    flex_api._validate_device = lambda *_: None
    devices.has_cuda_kernels = lambda _: True
    attention_check.require_same_gradients = lambda fast, _, states: lower(fast, states, with_backward=True)


def compile_only_backward(graph, inputs, **options):
    return compile_fx_inner(graph, inputs, **options) if options.get("is_backward") else make_boxed_func(graph.forward)


def lower(attend, states, *, with_backward):
    for inner in (compile_fx_inner, compile_only_backward)[: 1 + with_backward]:
        torch._dynamo.reset()
        backend, is_dynamic = functools.partial(compile_fx, inner_compile=inner), states[0].shape[2] == LENGTHS[-1]
        gpu_attention._compiled = functools.partial(
            torch.compile, flex_api.flex_attention, backend=backend, dynamic=is_dynamic
        )
        with contextlib.suppress(Lowered):
            attend(*(each.detach().requires_grad_(inner is compile_only_backward) for each in states)).sum().backward()
            raise AssertionError("no kernel was lowered")


def compile_shape(dtype, heads, key_heads, width, window, has_sinks=False):
    """Let the load-time check choose the kernel options, and compile other lengths with them."""
    variant = attention_check.Variant("flex", heads, key_heads, width, dtype, 0.1, window, None, has_sinks)
    try:
        options = attention_check.verify(variant, torch.device("cpu"), None)
    except MismatchError:
        return "SDPA"
    for length in LENGTHS:
        positions = torch.arange(length)[None]
        forest = Forest(positions - 1, torch.full((1, length), length), positions)
        states = [
            torch.zeros(1, length, count, width, dtype=dtype).transpose(1, 2) for count in (heads, key_heads, key_heads)
        ]
        if has_sinks:
            states.append(torch.zeros(heads, dtype=dtype))
        lower(functools.partial(attention_check.run_kernel, variant, forest, options), states, with_backward=False)
    return f"blocks of {options['BLOCK_M']}" if options else "default blocks"


if __name__ == "__main__":
    card, *families = sys.argv[1:]
    imitate_card(*CARDS[card])
    for names, shape in SHAPES.items():
        if not families or {*families} & {*names.split(",")}:
            dtypes = [torch.bfloat16] if card != "T4" else [torch.float16, *[torch.float32] * ("mixtral" in names)]
            for dtype in dtypes:
                print(card, names, dtype, compile_shape(dtype, *shape), flush=True)
