"""Tests of the vLLM engine that do not run vLLM: its errors, the exported weights, and whether its calls match the
signatures in the installed source. `tests/real_model/test_vllm.py` runs the engine.
"""

from __future__ import annotations

import ast
import importlib.util
import inspect
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.census.models import build_tokenizer, save_checkpoint
from tests.families import build_prepared_base
from tests.tiny import build_tiny_models, build_tiny_tokenizer, randomize_weights

from fairlead.algorithms.shared.online.sampling import SamplingSettings
from fairlead.config import AdapterSection, ModelSection
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.rollout.engines import open_sampler
from fairlead.rollout.vllm import local as vllm
from fairlead.rollout.vllm import weights as merged_weights
from fairlead.types import Sampling

INSTALLED = importlib.util.find_spec("vllm")
IDS = torch.tensor([[3, 7, 5, 9, 40, 41, 2, 6]])


def _make_renderer() -> Renderer:
    return Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200)


@pytest.mark.skipif(INSTALLED is not None, reason="vLLM is installed")
def test_a_missing_vllm_is_reported_with_an_install_hint() -> None:
    with pytest.raises(ConfigError, match=r"vLLM is not installed\nhint: pip install vllm"):
        open_sampler("vllm", build_tiny_models(("policy",)), _make_renderer())


SETTINGS: dict[str, dict[str, Any] | None] = {
    "all weights": None,
    "lora": {},
    "dora": {"method": "dora"},
    "head in full": {"modules_to_save": ("lm_head",)},
    "lora on the head": {"target_modules": ("lm_head",)},
}
PAIRS = [(family, name) for family in ("llama", "gemma") for name in SETTINGS] + [
    ("gpt2", "all weights"),
    ("gpt2", "lora"),
]
"""Gemma and GPT-2 have tied heads, and GPT-2 stores its linear weights transposed."""


@pytest.mark.sample("gemma-lora on the head")
@pytest.mark.parametrize(("family", "name"), PAIRS)
def test_the_merged_weights_give_the_logits_of_the_policy(family: str, name: str, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    settings = SETTINGS[name]
    adapter = None if settings is None else AdapterSection(rank=2, **settings)
    policy = Models(build_prepared_base(family), ("policy", "reference") if adapter else ("policy",), adapter=adapter)
    with torch.no_grad():
        before = policy.causal(IDS, attention_mask=torch.ones_like(IDS)).logits
    randomize_weights(policy, 0.2)
    merged_weights.save_merged(policy, tmp_path)
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path, attn_implementation="sdpa").eval()
    policy.causal.set_attn_implementation("sdpa")
    with torch.no_grad(), policy.use("policy"):
        expected = policy.causal.eval()(IDS, attention_mask=torch.ones_like(IDS)).logits
        actual = loaded(IDS, attention_mask=torch.ones_like(IDS)).logits
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4)
    assert float((expected - before).abs().max()) > 0.1


@pytest.mark.sample("gpt2-4")
@pytest.mark.parametrize("bits", [4, 8])
@pytest.mark.parametrize("family", ["qwen2", "gpt2"])
def test_a_quantised_policy_is_exported_with_the_weights_that_it_computes_with(family, bits, tmp_path) -> None:
    from transformers import AutoModelForCausalLM

    adapter = {"rank": 2, "last_n_layers": 1}  # The other layers are quantised without an adapter.
    section = ModelSection(path=save_checkpoint(family, tmp_path / "base"), adapter=adapter, quantize={"bits": bits})
    base = load_base(section, build_tokenizer(), None, seed=0, device=torch.device("cpu"))
    policy = Models(base, ("policy",), adapter=section.adapter).eval()
    randomize_weights(policy, 0.2)
    merged_weights.save_merged(policy, tmp_path)

    with torch.no_grad(), policy.use("policy"), policy.plain_attention():
        expected = policy.causal(IDS).logits
        torch.testing.assert_close(
            AutoModelForCausalLM.from_pretrained(tmp_path)(IDS).logits, expected, rtol=0, atol=1e-4
        )


def test_a_tied_head_is_exported_untied_so_that_vllm_can_pack_it_on_a_cpu(tmp_path: Path) -> None:
    policy = Models(build_prepared_base("gemma"), ("policy",))
    assert policy.causal.config.tie_word_embeddings
    merged_weights.save_config(policy, tmp_path)
    weights = dict(merged_weights.iter_policy_weights(policy))
    assert torch.equal(weights["lm_head.weight"], weights["model.embed_tokens.weight"])
    assert json.loads((tmp_path / "config.json").read_text())["tie_word_embeddings"] is False


def test_adapters_are_merged_one_layer_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    merged, merge = list[str](), merged_weights._merge_layer
    monkeypatch.setattr(merged_weights, "_merge_layer", lambda name, *args: merged.append(name) or merge(name, *args))
    for name, _ in merged_weights.iter_policy_weights(build_tiny_models(("policy",), lora=True)):
        assert ".layers.0." not in name or (merged and all(".layers.0." in each for each in merged))
    assert any(".layers.1." in each for each in merged)


def test_process_state_that_vllm_changes_is_restored() -> None:
    set_threads, threads, affinity = torch.set_num_threads, torch.get_num_threads(), os.sched_getaffinity(0)
    torch.manual_seed(3)
    expected = torch.rand(2)
    torch.manual_seed(3)
    with vllm._preserve_process_state():
        torch.manual_seed(0)
        torch.set_num_threads = lambda _: None
        os.sched_setaffinity(0, {min(affinity)})
    assert torch.equal(torch.rand(2), expected)
    assert (torch.set_num_threads, torch.get_num_threads()) == (set_threads, threads)
    assert os.sched_getaffinity(0) == affinity


def test_a_temperature_above_the_vllm_limit_is_rejected_before_loading() -> None:
    with pytest.raises(ValueError, match=r"eval_temperature=3\.0: vLLM allows at most 2"):
        SamplingSettings(engine="vllm", eval_temperature=3.0)
    assert SamplingSettings(engine="native", temperature=3.0).temperature == 3.0


# --- against the source of an installed vLLM -----------------------------------------------------------------------


def _parse_vllm_source(*parts: str) -> ast.Module:
    assert INSTALLED is not None and INSTALLED.submodule_search_locations
    return ast.parse(Path(INSTALLED.submodule_search_locations[0], *parts).read_text("utf-8"))


def _find_class(tree: ast.Module, name: str) -> ast.ClassDef:
    return next(node for node in tree.body if isinstance(node, ast.ClassDef) and node.name == name)


def _get_fields(tree: ast.Module, name: str) -> set[str]:
    return {
        node.target.id
        for node in _find_class(tree, name).body
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
    }


def _get_signature(tree: ast.Module, name: str, method: str) -> inspect.Signature:
    """Return the signature of a method without ``self``."""
    arguments = next(
        n for n in _find_class(tree, name).body if isinstance(n, ast.FunctionDef) and n.name == method
    ).args
    Parameter = inspect.Parameter
    parameters: list[inspect.Parameter] = []
    positional = [*arguments.posonlyargs, *arguments.args][1:]
    for index, arg in enumerate(positional):
        default = Parameter.empty if index < len(positional) - len(arguments.defaults) else None
        parameters.append(Parameter(arg.arg, Parameter.POSITIONAL_OR_KEYWORD, default=default))
    if arguments.vararg:
        parameters.append(Parameter(arguments.vararg.arg, Parameter.VAR_POSITIONAL))
    for arg, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        parameters.append(
            Parameter(arg.arg, Parameter.KEYWORD_ONLY, default=Parameter.empty if default is None else None)
        )
    if arguments.kwarg:
        parameters.append(Parameter(arguments.kwarg.arg, Parameter.VAR_KEYWORD))
    return inspect.Signature(parameters)


def _find_calls(name: str) -> Iterator[ast.Call]:
    for node in ast.walk(ast.parse(Path(vllm.__file__).read_text("utf-8"))):
        if isinstance(node, ast.Call):
            called = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", None)
            if called == name:
                yield node


def _bind(signature: inspect.Signature, call: ast.Call) -> inspect.BoundArguments:
    return signature.bind(*call.args, **{keyword.arg: keyword.value for keyword in call.keywords if keyword.arg})


@pytest.mark.skipif(INSTALLED is None, reason="vLLM is not installed")
def test_every_call_matches_the_signatures_of_the_installed_vllm() -> None:
    llm, arguments = (
        _parse_vllm_source("entrypoints", "llm.py"),
        _get_fields(_parse_vllm_source("engine", "arg_utils.py"), "EngineArgs"),
    )
    (llm_call,) = _find_calls("LLM")
    assert set(_bind(_get_signature(llm, "LLM", "__init__"), llm_call).arguments.get("kwargs", {})) <= arguments
    (generate_call,) = (call for call in _find_calls("generate") if any(k.arg == "use_tqdm" for k in call.keywords))
    for name, call in (
        ("generate", generate_call),
        *((n, c) for n in ("collective_rpc", "reset_prefix_cache", "sleep", "wake_up") for c in _find_calls(n)),
    ):
        _bind(_get_signature(llm, "LLM", name), call)
    assert {"logprobs", *vllm.list_parameters(_make_renderer(), Sampling(1), (0,), 0, 1)[0]} <= _get_fields(
        _parse_vllm_source("sampling_params.py"), "SamplingParams"
    )
    (prompt,) = _find_calls("TokensPrompt")
    assert {keyword.arg for keyword in prompt.keywords} <= _get_fields(
        _parse_vllm_source("inputs", "llm.py"), "TokensPrompt"
    )


@pytest.mark.skipif(INSTALLED is None, reason="vLLM is not installed")
def test_the_installed_vllm_has_the_worker_method_and_output_fields_that_are_used() -> None:
    (call,) = _find_calls("collective_rpc")
    method, kwargs = call.args[0], call.keywords[0].value
    assert isinstance(method, ast.Constant) and isinstance(kwargs, ast.Dict)
    names = {key.value for key in kwargs.keys if isinstance(key, ast.Constant)}
    runner = _parse_vllm_source("v1", "worker", "gpu", "model_runner.py")
    signature = _get_signature(runner, "GPUModelRunner", str(method.value))
    takes_any = any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values())
    assert takes_any or names <= set(signature.parameters)
    _get_signature(_parse_vllm_source("v1", "worker", "gpu_worker.py"), "Worker", str(method.value))
    outputs = _parse_vllm_source("outputs.py")
    assert {"token_ids", "logprobs", "sampling_mask"} <= _get_fields(outputs, "CompletionOutput")
    assert "token_ids" in _get_fields(outputs, "SamplingMask")
    assert "logprob" in _get_fields(_parse_vllm_source("logprobs.py"), "Logprob")


def test_a_gpu_reserves_no_memory_for_other_tokens_logprobs():
    assert [vllm.choose_max_logprobs(torch.device(name)) for name in ("cuda", "cpu")] == [0, -1]
