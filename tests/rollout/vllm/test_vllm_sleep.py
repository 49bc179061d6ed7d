"""vLLM gives back its memory between rounds. The imitation follows the states of vLLM 0.32's executor."""

import importlib.machinery
import sys
from types import ModuleType, SimpleNamespace

import pytest
import torch
from tests.census.models import save_checkpoint
from tests.tiny import build_tiny_models, build_tiny_tokenizer

import fairlead
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.vllm import local as vllm
from fairlead.types import Prompt, Sampling


class FakeLLM:
    can_sleep = True

    def __init__(self, *, enable_sleep_mode, **_):
        if enable_sleep_mode and not self.can_sleep:
            raise ValueError("Sleep mode is not supported on current platform.")
        self.is_enabled = enable_sleep_mode
        self.resident = {"weights", "kv_cache"}
        self.has_policy = False
        self.num_loads = 0
        self.requests = []
        self.llm_engine = self
        self.running = {}

    def sleep(self, level):
        assert self.is_enabled and level == 2
        self.resident = set()
        self.has_policy = False

    def wake_up(self, tags):
        assert not self.resident & set(tags)
        self.resident |= set(tags)

    def collective_rpc(self, method, kwargs):
        assert method == "reload_weights" and "weights" in self.resident
        self.has_policy = "lm_head.weight" in dict(kwargs["weights_iterator"])
        self.num_loads += 1

    def reset_prefix_cache(self):
        pass

    def generate(self, prompts, parameters, use_tqdm):
        assert self.has_policy and self.resident == {"weights", "kv_cache"}
        self.requests += zip(prompts, parameters, strict=True)
        output = SimpleNamespace(token_ids=[40], logprobs=[{40: SimpleNamespace(logprob=-1.0)}])
        return [SimpleNamespace(outputs=[output]) for _ in prompts]

    def add_request(self, name, prompt, parameters):
        (self.running[name],) = self.generate([prompt], [parameters], False)

    def has_unfinished_requests(self):
        return bool(self.running)

    def step(self):
        """The newest request finishes first."""
        name, output = self.running.popitem()
        return [SimpleNamespace(request_id=name, finished=True, outputs=output.outputs)]


@pytest.fixture
def sampler(monkeypatch):
    module = ModuleType("vllm")
    vars(module).update(LLM=FakeLLM, SamplingParams=SimpleNamespace, TokensPrompt=dict)
    module.__spec__ = importlib.machinery.ModuleSpec("vllm", None)
    monkeypatch.setitem(sys.modules, "vllm", module)
    kinds = SimpleNamespace(RequestOutputKind=SimpleNamespace(FINAL_ONLY=2), StructuredOutputsParams=dict)
    monkeypatch.setitem(sys.modules, "vllm.sampling_params", kinds)
    monkeypatch.setattr("fairlead.utils.devices.has_own_memory", lambda _: True)
    monkeypatch.setattr("fairlead.utils.devices.release_memory", lambda: None)
    monkeypatch.setattr(vllm.os, "environ", dict(vllm.os.environ))
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200)
    return vllm.VllmSampler(build_tiny_models(("policy",), lora=True), renderer)


def sample_twice(sampler):
    for _ in range(2):
        (rollout,) = sampler.generate([Prompt("Why?")], sampling=Sampling(1), key=(0,))
        assert rollout.response_ids == (40,)
    return vllm._ENGINES[sampler._models]._llm


def test_vllm_holds_no_memory_between_calls_and_gets_its_weights_again(sampler):
    llm = sample_twice(sampler)
    assert not llm.resident and llm.num_loads == 2


def test_an_engine_that_cannot_sleep_keeps_its_weights_after_one_notice(sampler, monkeypatch):
    monkeypatch.setattr(FakeLLM, "can_sleep", False)
    notices = []
    sampler._models.fast_paths.notify = notices.append
    llm = sample_twice(sampler)
    assert llm.resident == {"weights", "kv_cache"} and llm.num_loads == 1
    assert len(notices) == 1 and "keeps its memory" in notices[0]


def test_the_turns_of_an_episode_share_one_load_and_its_limit_and_do_not_wait_for_other_episodes(sampler):
    later, finished = [Request(1, (5, 6, 40, 7), used=2)], []
    turns = SimpleNamespace(open={0: Request(0, (9,)), 1: Request(1, (5, 6))})
    turns.submit = lambda item, response: finished.append(turns.open.pop(item).item)
    turns.collect = lambda **_: turns.open.update({1: later.pop()} if later and finished else {})
    sampler.sample_turns(turns, sampling=Sampling(8), key=(0,))

    llm = vllm._ENGINES[sampler._models]._llm
    sent = [(prompt["prompt_token_ids"], parameters.max_tokens) for prompt, parameters in llm.requests]
    assert sent == [([9], 8), ([5, 6], 8), ([5, 6, 40, 7], 6)] and finished == [1, 1, 0]
    assert llm.num_loads == 1 and not llm.resident


def test_closing_an_engine_restores_the_cap_on_the_memory_of_torch(sampler, monkeypatch):
    fractions = [0.9]
    save_memory_cap = vllm.devices.save_memory_cap
    monkeypatch.setattr(vllm.devices, "save_memory_cap", lambda _: save_memory_cap(torch.device("cuda", 0)))
    monkeypatch.setattr(torch.cuda, "get_per_process_memory_fraction", lambda _: fractions[-1])
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", lambda value, _: fractions.append(value))
    monkeypatch.setitem(
        sys.modules, "vllm.model_executor.model_loader.reload.layerwise", SimpleNamespace(LAYERWISE_INFO={})
    )
    monkeypatch.setattr(vllm, "gc", SimpleNamespace(unfreeze=lambda: None, collect=lambda: None))

    llm = sample_twice(sampler)
    llm.wake_up = lambda: fractions.append(0.4)  # vLLM 0.36 caps the memory whenever it wakes.
    llm.apply_model = lambda _: None
    vllm.close_engine(sampler._models)
    assert fractions == [0.9, 0.4, 0.9]


def test_vllm_gets_any_number_of_stop_strings(sampler):
    sampler.generate([Prompt("Why?")], sampling=Sampling(1, stop=tuple("012345")), key=(0,))
    ((_, parameters),) = vllm._ENGINES[sampler._models]._llm.requests
    assert len(parameters.stop) == 6 <= int(vllm.os.environ["VLLM_MAX_STOP_STRINGS"])


def test_the_matmul_precision_survives_what_vllm_sets():
    torch.set_float32_matmul_precision("high")
    try:
        with vllm._preserve_process_state():
            torch.set_float32_matmul_precision("highest")  # Its GPU worker does this when it starts.
        assert torch.get_float32_matmul_precision() == "high"
    finally:
        torch.set_float32_matmul_precision("highest")


def test_evaluate_gives_each_model_an_engine_and_closes_it(sampler, tmp_path, monkeypatch):
    closed = []
    monkeypatch.setattr(vllm._Engine, "close", lambda engine: closed.append(len(engine._llm.requests)))
    policy, reference = (save_checkpoint("llama", tmp_path / name) for name in ("policy", "reference"))
    options = {
        "prompts": [{"prompt": "Why?"}, {"prompt": "How?"}],
        "num_samples": 3,
        "max_new_tokens": 4,
        "out": tmp_path / "results",
    }
    results = fairlead.evaluate(policy, reference=reference, engine="vllm", **options)
    assert closed == [6, 6] and results["policy"]["length"]["mean"] == 1

    with pytest.raises(ConfigError, match="unknown engine 'sglang'"):
        fairlead.evaluate(policy, engine="sglang", **options)
