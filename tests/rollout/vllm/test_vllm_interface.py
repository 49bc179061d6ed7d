"""The installed vLLM accepts what Fairlead passes to it. This runs parts of its GPU build too, without a GPU."""

import inspect
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch
from tests.episodes import build_models
from tests.scripted import PLAIN, add_calls, build_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.inference.serving.serve import VLLM_PARSERS
from fairlead.ops.sampling import unpack_masks
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.protocol.requests import Structure
from fairlead.rollout.protocol.structure import build_grammar
from fairlead.rollout.sampling.controls import Controls
from fairlead.rollout.sampling.grammars import GrammarState
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.vllm import local as engine
from fairlead.types import Sampling
from fairlead.utils.extras import is_installed

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not is_installed("vllm"), reason="vLLM is not here: make test-vllm"),
    pytest.mark.filterwarnings("ignore"),
]


def test_the_internals_that_fairlead_uses_exist():
    from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO
    from vllm.v1.engine import core_client

    assert callable(LAYERWISE_INFO.pop) and "_finalizer" in inspect.getsource(core_client.InprocClient)


def test_serve_names_tool_parsers_that_exist():
    from vllm.tool_parsers import ToolParserManager

    assert set(VLLM_PARSERS.values()) <= set(ToolParserManager.list_registered())


def test_the_server_accepts_the_options_of_serve():
    options = ["m", "--served-model-name=a", "--host=::1", "--port=1", "--middleware=a.B", "--enable-auto-tool-choice"]
    code = (
        "import sys; from vllm.entrypoints.cli.serve import make_arg_parser, FlexibleArgumentParser; "
        "make_arg_parser(FlexibleArgumentParser()).parse_args(sys.argv[1:])"
    )
    command = ["env", "VLLM_TARGET_DEVICE=cpu", sys.executable, "-c", code, *options, "--tool-call-parser=hermes"]
    assert subprocess.run(command).returncode == 0


@pytest.mark.parametrize("seed", range(5))
def test_vllm_allows_exactly_the_tokens_that_the_loss_is_normalised_over(seed):
    from vllm.v1.structured_output.backend_guidance import GuidanceBackend
    from vllm.v1.structured_output.backend_types import StructuredOutputOptions

    renderer = Renderer(build_tokenizer(add_calls(PLAIN), ["<call>", "<think>", "</think>"]), max_length=512)
    parameters = {"type": "object", "properties": {"item": {"type": "string", "maxLength": 3}}}
    tools = ({"type": "function", "function": {"name": "count", "parameters": parameters}},)
    structure = Structure({"type": "boolean"}, tools, True, False)
    grammar = build_grammar(structure, TurnFormat(renderer, tools), "</think>")

    sampling = Sampling(500, min_new_tokens=3)
    turn = Request(0, (3,), controls=Controls(grammar), limit=500)
    sampler = engine.VllmSampler(build_models(), renderer)
    _, options = sampler._build_request(
        turn.prompt, engine.build_turn_parameters(renderer, sampling, (0,), turn), sampling
    )
    assert options.min_tokens == 0

    size = len(renderer.tokenizer) + 40  # A model's vocabulary is often padded.
    config = SimpleNamespace(disable_any_whitespace=False, disable_additional_properties=False)
    backend = GuidanceBackend(SimpleNamespace(structured_outputs_config=config), renderer.tokenizer, size)
    theirs = backend.compile_grammar(StructuredOutputOptions.GRAMMAR, options.structured_outputs.grammar)
    ours, bitmask, token = GrammarState(grammar), torch.zeros(1, -(-size // 32), dtype=torch.int32), None
    generator = torch.Generator().manual_seed(seed)
    while token not in renderer.ends:
        theirs.fill_bitmask(bitmask, 0)
        mask = unpack_masks(torch.frombuffer(bytearray(ours.compute_mask()), dtype=torch.uint8), size)
        assert torch.equal(unpack_masks(bitmask[0].view(torch.uint8), size), mask)

        token = int(torch.multinomial(mask.float(), 1, generator=generator))
        assert theirs.accept_tokens("0", [token])
        ours.advance(token)
