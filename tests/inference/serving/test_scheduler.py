"""Many clients, a client that disconnects, and batches that have to start again."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import openai
import pytest
import torch
from tests.episodes import build_models, user
from tests.inference.serving.servers import open_server, send_raw
from tests.tiny import build_tiny_base, build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.inference.serving import scheduler
from fairlead.inference.serving.served import ServedModel
from fairlead.models.loading.generation import GenerationSettings
from fairlead.rollout.protocol.requests import read_chat_request
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.utils import devices

NEVER_END = {str(build_tiny_tokenizer().eos_token_id): -100}


def build_model(*, can_join=True, context_length=256):
    models = build_models(build_tiny_base(dtype=torch.float64, context_length=context_length))
    if not can_join:
        models.fast_paths.disable("continuous_batching", "the test uses the fallback", quiet=True)
    renderer = Renderer(build_tiny_tokenizer(), template="plain", max_length=context_length)
    return ServedModel(models, renderer, GenerationSettings(temperature=0.7, top_p=0.9))


def ask(client, number):
    """The requests differ in their lengths and settings, and some have state that a new batch must restore."""
    options = [{}, {"temperature": 1.5, "frequency_penalty": 1, "logprobs": True}, {"stop": "e", "top_p": 0.5}]
    messages = [user("the lamp " * (1 + number % 7))]
    reply = client.chat.completions.create(
        model="m", messages=messages, seed=number, max_tokens=10 + 3 * number, **options[number % 3]
    )
    (choice,) = reply.choices
    return choice.message.content, [
        round(each.logprob, 3) for each in choice.logprobs.content
    ] if choice.logprobs else []


def ask_together(client, count=20):
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(lambda number: ask(client, number), range(count)))


def ask_in_one_burst(client, model, count=20):
    """The first step waits until all requests have arrived, so they overlap however slow the clients are."""
    arrivals, submit, report = threading.Semaphore(0), model.scheduler.submit, model.scheduler._report

    def report_after_arrivals(*arguments):
        model.scheduler._report = report
        assert all(arrivals.acquire(timeout=60) for _ in range(count))
        report(*arguments)

    model.scheduler.submit = lambda job: (submit(job), arrivals.release())
    model.scheduler._report = report_after_arrivals
    return ask_together(client, count)


@pytest.fixture(scope="module")
def alone():
    with open_server(build_model()) as client:
        return [ask(client, number) for number in range(20)]


@pytest.fixture
def sizes(monkeypatch):
    """The number of rows of each decoding step."""
    sizes, step = [], SlotDecoder.step
    monkeypatch.setattr(SlotDecoder, "step", lambda self, ids, *rest: sizes.append(len(ids)) or step(self, ids, *rest))
    return sizes


@pytest.mark.parametrize("can_join", [True, False])
@pytest.mark.parametrize("is_accelerator", [False, True])
def test_many_clients_get_the_replies_that_they_would_get_alone(alone, monkeypatch, sizes, can_join, is_accelerator):
    monkeypatch.setattr(scheduler, "MIN_CAPACITY", 8)
    monkeypatch.setattr(scheduler, "MIN_SLOTS", 2)
    monkeypatch.setattr(scheduler, "MAX_SLOTS", 8)
    monkeypatch.setattr(scheduler, "FIXED_STEPS", 16)
    if is_accelerator:  # The host then reads the tokens of several steps at once.
        monkeypatch.setattr("fairlead.rollout.sampling.loop.devices", _Accelerator())
    model = build_model(can_join=can_join)
    with open_server(model) as client:
        assert ask_in_one_burst(client, model) == alone
    assert not can_join or 2 < max(sizes) <= 8


class _Accelerator:
    get_float64_device = staticmethod(devices.get_float64_device)
    is_accelerator = staticmethod(lambda _: True)


def test_the_cache_stays_within_the_free_memory(alone, monkeypatch):
    token_bytes = 2 * 2 * 32 * 8  # Keys and values of two layers, of width 32, in float64.
    monkeypatch.setattr(scheduler, "MIN_CAPACITY", 8)
    monkeypatch.setattr(devices, "read_memory", lambda _: (2 * 300 * token_bytes, 0))
    opened, open_decoder = [], scheduler.Decoding.open_decoder
    monkeypatch.setattr(
        scheduler.Decoding, "open_decoder", lambda *each: opened.append(each[1:]) or open_decoder(*each)
    )
    model = build_model()
    with open_server(model) as client:
        assert ask_in_one_burst(client, model) == alone
    assert max(slots * capacity for slots, capacity in opened) <= 300 and max(opened)[0] > 1


@pytest.mark.parametrize("is_streamed", [True, False])
def test_a_client_that_disconnects_frees_its_slot(sizes, monkeypatch, is_streamed):
    model = build_model(context_length=100_000)
    has_started, has_ended = threading.Event(), threading.Event()
    report, end = model.scheduler._report, model.scheduler._end
    monkeypatch.setattr(model.scheduler, "_report", lambda *each: (report(*each), has_started.set()))
    monkeypatch.setattr(model.scheduler, "_end", lambda *each: (end(*each), has_ended.set()))

    request = {"model": "m", "messages": [user("a")], "max_tokens": 90_000, "logit_bias": NEVER_END}
    with open_server(model) as client:
        with closing(send_raw(client, request | {"stream": is_streamed})):
            assert has_started.wait(60)
            sizes.clear()  # The check at the start has its own steps.
        assert has_ended.wait(60) and not model.scheduler._jobs
        assert client.chat.completions.create(**request | {"max_tokens": 5}).usage.completion_tokens == 5
    assert set(sizes) == {1}


def sample_with_latecomer(model, num_choices):
    """Return the jobs in the order of their ends. Those of a short request arrive when the long one has ten tokens."""
    options = {"messages": [user("the lamp")], "max_tokens": 40, "logit_bias": NEVER_END, "logprobs": True}
    sample = model._prepare(read_chat_request(options | {"stop": "never said", "frequency_penalty": 1})).sample
    long = [scheduler.Job(replace(sample, random_item=item), lambda: None, 0) for item in range(num_choices)]
    late = [scheduler.Job(replace(sample, random_item=99, limit=2), lambda: None, 1)]
    ended, report = [], model.scheduler._report

    def watch(members, items):
        ended.extend(model.scheduler._jobs[item] for item in items)
        if late and len(long[0].response.ids) >= 10:
            model.scheduler.submit(late.pop())
        report(members, items)
        if len(ended) > num_choices:
            model.scheduler.stop()

    model.scheduler._report = watch
    for job in long:
        model.scheduler.submit(job)
    model.scheduler.run()
    return ended


@pytest.mark.parametrize(("can_join", "is_accelerator"), [(True, False), (True, True), (False, False)])
def test_a_short_request_takes_a_slot_from_one_with_many_samples_which_stay_the_same(
    monkeypatch, can_join, is_accelerator
):
    def list_tokens(jobs):
        return {job.request.random_item: (job.response.ids, len(job.response.alternatives)) for job in jobs}

    expected = list_tokens(sample_with_latecomer(build_model(), 6))
    monkeypatch.setattr(scheduler, "MAX_SLOTS", 4)
    monkeypatch.setattr(scheduler, "JOIN_COST", float("inf"))
    if is_accelerator:
        monkeypatch.setattr("fairlead.rollout.sampling.loop.devices", _Accelerator())

    ended = sample_with_latecomer(build_model(can_join=can_join), 6)
    assert [job.owner for job in ended] == [1] + [0] * 6
    assert list_tokens(ended) == expected


@pytest.mark.parametrize(
    ("error", "reported", "message"),
    [
        (torch.OutOfMemoryError("CUDA out of memory"), openai.BadRequestError, "too little memory"),
        (IndexError("a defect"), openai.InternalServerError, "a defect"),
    ],
)
def test_a_request_that_fails_does_not_affect_the_others(alone, monkeypatch, error, reported, message):
    read_prompts = SlotDecoder._read_prompts

    def fail_on_long_prompts(self, prompts, *rest):
        if max(map(len, prompts)) > 150:
            raise error
        return read_prompts(self, prompts, *rest)

    monkeypatch.setattr(SlotDecoder, "_read_prompts", fail_on_long_prompts)
    with open_server(build_model()) as client, ThreadPoolExecutor() as pool:
        others = pool.submit(ask_together, client)
        with pytest.raises(reported, match=message):
            client.chat.completions.create(model="m", messages=[user("~" * 170)])
        assert others.result() == alone
