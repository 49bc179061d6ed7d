"""Agents behind the endpoint: their tokens and branches, their options, their limits and their failures."""

import asyncio
import json
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import openai
import pytest
import torch
from tests.episodes import Chatter, ask, build_models, complete, open_client, user
from tests.fuzz.schemas import ask_for_schema, chain_references
from tests.tiny import build_tiny_tokenizer

from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.reading.agent_rows import load_agent_rows
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.results.diagnostics.responses import format_episode
from fairlead.rollout.agents.agent import Agent
from fairlead.rollout.buffer import Experience, group_by_prompt
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.episodes.metrics import measure_episodes
from fairlead.rollout.episodes.sampler import EpisodeSampler
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.rewards.environment import list_own_rewards
from fairlead.rollout.rewards.validate import fill_missing
from fairlead.rollout.rows import build_episode_fields
from fairlead.rollout.sampling import slot_decoder
from fairlead.types import Prompt, Sampling, has_branches, interleave, split_branches
from fairlead.utils import messages as log

ROWS = [{"prompt": "why?", "number": 0}, {"prompt": "the lamp", "number": 1}]


@pytest.fixture(scope="module")
def models():
    return build_models()


def build_sampler(models, toolbox, max_turns=None, max_length=200):
    """A fifth of the tokens end a turn, so that a random model has many short ones."""
    engine = NativeSampler(models, Renderer(build_tiny_tokenizer(), template="plain", max_length=max_length), rows=4)
    engine.renderer.ends = (engine.renderer.eos, *range(200, 260))
    return EpisodeSampler(engine, toolbox, max_turns)


def play(models, solve, *, rows=ROWS, tokens=120, num_samples=3, agent=(), **limits):
    toolbox = Toolbox(agent=Agent(solve, **dict(agent)))
    with toolbox:
        sampler = build_sampler(models, toolbox, **limits)
        return sampler.generate(load_agent_rows(rows)[0], sampling=Sampling(tokens), key=(0,), num_samples=num_samples)


def list_endings(rollouts):
    return [rollout.episode.ending for rollout in rollouts]


def test_an_agent_gets_the_tokens_of_the_built_in_episodes(models):
    def solve(row, url, key, seed):
        size = random.Random(seed).randint(1, 3)
        messages = [user(row["prompt"] + " the" * size)]
        while True:
            reply = ask(url, key, messages)
            messages += [reply, user("why " * (size + len(reply.content) % 4))]

    prompts = [Prompt(row["prompt"]) for row in ROWS]
    built_in = build_sampler(models, Toolbox((), Chatter))
    expected = built_in.generate(prompts, sampling=Sampling(60), key=(0,), num_samples=3)
    rollouts = play(models, solve, tokens=60)

    assert group_by_prompt(rollouts, 3) == group_by_prompt(expected, 3)
    assert list_endings(rollouts) == list_endings(expected) == ["max_new_tokens"] * 6
    assert min(len(rollout.inserts) for rollout in rollouts) >= 1


# --- branches ---------------------------------------------------------------------------------------------------------


def build_branching_agent(seen):
    """The agent asks a sub-agent, returns to its conversation, shortens it, repeats a request and rewrites a reply."""

    def solve(row, url, key):
        def call(messages):
            reply = complete(url, key, messages, max_tokens=6, logprobs=True, extra_body={"return_token_ids": True})
            (choice,) = reply.choices
            seen.setdefault(key, []).append((reply.prompt_token_ids, choice.token_ids))
            assert len(choice.logprobs.content) == len(choice.token_ids)
            return choice.message

        main = [user(f"the fuse is loose {row['prompt']}")]
        main += [call(main), user("the lamp")]
        call([user("the fuse is a lamp")])
        main += [call(main), user("why?")]
        call(main)
        call([*main[:2], user("a fuse")])
        call(main[:1])
        call([main[0], {"role": "assistant", "content": "loose loose"}, user("why?")])
        return 1.0

    return solve


def compute_plainly(models, calls):
    """Return the sum of the log-probabilities of the replies, each from a pass of its own."""
    total = 0.0
    with models.plain_attention():
        for prompt, reply in calls:
            logits = models.causal(torch.tensor([prompt + reply])).logits[0, len(prompt) - 1 : -1]
            total += logits.log_softmax(-1)[range(len(reply)), reply].sum()
    return total


@pytest.mark.parametrize("packed", [True, False])
def test_the_gradient_of_a_branched_episode_is_that_of_its_calls(models, packed):
    seen = {}
    rollouts = play(models, build_branching_agent(seen))
    assert list_endings(rollouts) == ["answered"] * 6

    trees = group_by_prompt(rollouts, 3)
    batch = token_batch(trees, packed=packed, pad_id=0)
    with nullcontext() if packed else models.plain_attention(), patch.object(models, "forest", packed):
        logprobs = models(batch, frozenset({"logprobs"})).logprobs
    assert batch.counts["sequence"] == 6
    for rollout, row in zip(rollouts, split_by_response(logprobs.detach(), batch), strict=True):
        assert rollout.behaviour_logprobs == pytest.approx(row.tolist(), abs=1e-5)

    weights = list(models.trainable.values())
    expected = compute_plainly(models, [call for calls in seen.values() for call in calls])
    gradients = torch.autograd.grad(logprobs.sum(), weights)
    torch.testing.assert_close(gradients, torch.autograd.grad(expected, weights), rtol=1e-4, atol=1e-4)


def test_a_conversation_stays_one_row_and_the_others_share_its_prefix(models):
    seen = {}
    (rollout,) = play(models, build_branching_agent(seen), rows=ROWS[:1], num_samples=1)
    first, _, second, third, shortened, repeated, _ = next(iter(seen.values()))
    for earlier, later in [(first, second), (second, third), (first, shortened)]:
        assert later[0][: len(earlier[0]) + len(earlier[1])] == earlier[0] + earlier[1]
    assert repeated[0] == first[0] and repeated[1] != first[1]

    branches = split_branches(rollout.response_ids, rollout.inserts)
    assert len(branches) == 5 and list(branches[1][0]) == first[1] + second[1] + third[1]
    separate = sum(len(rollout.prompt_ids) + len(interleave(*branch)[0]) for branch in branches)
    assert group_by_prompt([rollout], 1)[0].num_tokens < separate - 3 * len(first[0])

    assert measure_episodes([build_episode_fields(rollout)])["episodes/turns"] == 7
    assert "[branch after 0 messages]\n[user] the fuse is a lamp" in format_episode(rollout.episode.messages)


def test_branches_are_stored_and_do_not_depend_on_the_engines_cache_or_on_concurrency(models):
    rollouts = play(models, build_branching_agent({}))
    trees = group_by_prompt(rollouts, 3)
    experience = Experience(trees, {}, torch.zeros(6), torch.ones(6, dtype=torch.bool))
    assert Experience.from_tensors(experience.tensors()).trees == trees and has_branches(trees[0].inserts[0])

    plain = build_models()
    plain.fast_paths.disable("continuous_batching", "the test compares with the fallback", quiet=True)
    assert group_by_prompt(play(plain, build_branching_agent({}), agent={"concurrency": 2}), 3) == trees


def test_concurrent_calls_of_one_episode_and_several_choices_are_independent_samples(models):
    def solve(row, url, key):
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda _: ask(url, key, [user("why?")], max_tokens=9), range(3)))
        assert [choice.index for choice in complete(url, key, [user("why?")], n=3, max_tokens=9).choices] == [0, 1, 2]

    (rollout,) = play(models, solve, rows=ROWS[:1], num_samples=1)
    replies = [tuple(sampled) for sampled, _ in split_branches(rollout.response_ids, rollout.inserts)]
    assert rollout.episode.ending == "answered" and len(set(replies)) == 6


def test_the_calls_of_concurrent_agents_share_their_batches(models, monkeypatch):
    sizes, step = [], slot_decoder.SlotDecoder.step
    monkeypatch.setattr("fairlead.rollout.episodes.turns.PATIENCE", 20.0)
    monkeypatch.setattr(slot_decoder.SlotDecoder, "step", lambda s, ids, *a: sizes.append(len(ids)) or step(s, ids, *a))
    play(models, lambda row, url, key: len(ask(url, key, [user("a")]).content))
    assert max(sizes) == 4


# --- requests ---------------------------------------------------------------------------------------------------------


def test_a_stream_and_an_async_client_get_the_same_reply(models):
    def solve(row, url, key):
        return len(ask(url, key, [user(row["prompt"])]).content)

    async def stream(row, url, key):
        async with openai.AsyncOpenAI(base_url=url, api_key=key) as client:
            assert [model.id async for model in client.models.list()] == ["policy"]
            options = {"stream": True, "stream_options": {"include_usage": True}}
            events = await client.chat.completions.create(model="x", messages=[user(row["prompt"])], **options)
            *chunks, last = [chunk async for chunk in events]
        assert last.usage.completion_tokens and not last.choices and chunks[-1].choices[0].finish_reason == "stop"
        return len("".join(chunk.choices[0].delta.content or "" for chunk in chunks))

    whole, streamed = (play(models, agent, num_samples=1) for agent in (solve, stream))
    assert [each.episode.score for each in streamed] == [len(each.text) for each in whole]


def test_other_sampling_settings_are_replaced_with_one_notice_each(models, monkeypatch):
    notices = []
    monkeypatch.setattr(log, "log", notices.append)
    options = {"temperature": 0, "top_p": 1, "seed": 3, "presence_penalty": 0.5, "user": "me"}
    asked = play(models, lambda row, url, key: len(ask(url, key, [user("a")], **options).content))
    plain = play(models, lambda row, url, key: len(ask(url, key, [user("a")]).content))
    assert [each.response_ids for each in asked] == [each.response_ids for each in plain]
    assert [notice.split()[4] for notice in notices[1:]] == ["temperature=0,", "seed=3,", "presence_penalty=0.5,"]
    assert notices[0].startswith("the request option user has no effect")


def test_a_stop_string_ends_one_call_and_is_not_shown_to_the_next(models):
    texts = []

    def solve(stop, row, url, key):
        messages = [user(row["prompt"])]
        texts.append(ask(url, key, messages, stop=stop).content)
        ask(url, key, [*messages, {"role": "assistant", "content": texts[-1]}, user("why?")])

    whole = play(models, partial(solve, None), agent={"concurrency": 1})
    index = max(range(6), key=lambda index: len(texts[index]))
    stop = texts[index][-3:]
    stopped = play(models, partial(solve, stop), agent={"concurrency": 1})
    assert texts[6:] == [text.partition(stop)[0].strip() for text in texts[:6]] and texts[6 + index]
    assert not has_branches(whole[index].inserts) and has_branches(stopped[index].inserts)


IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}
REFUSED = {
    "logit_bias=": {"logit_bias": {"3": 5}},
    "top_logprobs=2": {"logprobs": True, "top_logprobs": 2},
    "has no such tool": {"tool_choice": "required"},
    "guided_regex=": {"extra_body": {"guided_regex": "a+"}},
    "max_tokens must be a positive integer, got 0": {"max_tokens": 0},
    "stop must be": {"stop": [""]},
    "stop has 300 strings": {"stop": list(map(str, range(300)))},
    "the schema is too complex": ask_for_schema(chain_references(3000)),
    "must end with a message of the user": {"messages": [{"role": "assistant", "content": "a"}]},
    "only text": {"messages": [user([IMAGE])]},
    "the role of a message": {"messages": [{"content": "a"}]},
    "must have a function": {"tools": [{"type": "web_search"}]},
}


def test_a_request_that_training_cannot_serve_is_refused_by_name_and_the_episode_goes_on(models, monkeypatch):
    warnings = []
    monkeypatch.setattr(log, "warn", warnings.append)

    def solve(row, url, key):
        for message, options in REFUSED.items():
            with pytest.raises(openai.BadRequestError, match=message):
                complete(url, key, **{"messages": [user("a")]} | options)
        with pytest.raises(openai.NotFoundError, match="chat/completions"):
            open_client().with_options(base_url=url, api_key=key).embeddings.create(model="x", input="a")
        ask(url, key, [user([{"type": "text", "text": "a"}])], tool_choice="none", frequency_penalty=0)

    assert list_endings(play(models, solve, rows=ROWS[:1], num_samples=1)) == ["answered"]
    assert len(warnings) == 1 and "was refused: logit_bias=" in warnings[0]


def test_a_huge_request_ends_its_episode_without_being_tokenised(models, monkeypatch):
    monkeypatch.setattr("fairlead.rollout.agents.conversations.encode_request", None)

    def solve(row, url, key):
        with pytest.raises(openai.BadRequestError, match=r"more than 400 tokens, but data\.max_length is 200"):
            ask(url, key, [user("the lamp " * 100_000)])
        return 0

    assert list_endings(play(models, solve, rows=ROWS[:1], num_samples=1)) == ["max_length"]


def test_each_episode_has_its_own_key_on_loopback_which_ends_with_it(models):
    keys = []

    def solve(row, url, key):
        assert url.startswith("http://127.0.0.1:") and key not in keys
        for other in ["guess", *keys]:
            with pytest.raises(openai.AuthenticationError):
                ask(url, other, [user("a")])
        keys.append(key)
        ask(url, key, [user("a")])

    assert list_endings(play(models, solve, num_samples=1, agent={"concurrency": 1})) == ["answered"] * 2


def test_an_agent_gets_a_copy_of_its_row_with_the_columns_of_the_file(models, tmp_path):
    rows = [{"question": "a", "Answer": 3, "steps": [1]}, {"prompt": [user("b")], "chosen": ""}]
    (tmp_path / "tasks.jsonl").write_text("\n".join(map(json.dumps, rows)))
    received = []

    def solve(row, url, key):
        received.append(json.dumps(row))
        row.get("steps", []).append(2)
        ask(url, key, [user("a")])

    play(models, solve, rows=str(tmp_path / "tasks.jsonl"), num_samples=2, agent={"concurrency": 1})
    assert received == [json.dumps(row) for row in rows for _ in range(2)]


# --- limits and failures ----------------------------------------------------------------------------------------------


def talk_forever(row, url, key):
    messages = [user("why?")]
    try:
        while True:
            messages += [ask(url, key, messages), user("the lamp")]
    except openai.BadRequestError as error:
        return ["max_turns", "max_new_tokens", "max_length"].index(error.code)


@pytest.mark.parametrize(("score", "limit"), [(0, {"max_turns": 2}), (1, {"tokens": 20}), (2, {"max_length": 25})])
def test_a_limit_ends_an_episode_by_name_and_the_agent_may_still_score_it(models, score, limit):
    rollouts = play(models, talk_forever, **limit)
    ending = ["max_turns", "max_new_tokens", "max_length"][score]
    assert {(each.episode.ending, each.episode.score) for each in rollouts} == {(ending, score)}

    lengths = [len(interleave(each.response_ids, each.inserts)[0]) for each in rollouts]
    assert max(lengths) <= min(limit.get("tokens", 120), limit.get("max_length", 200) - len(rollouts[0].prompt_ids))
    assert ending != "max_turns" or {len(each.inserts) for each in rollouts} == {1}


def test_episodes_use_a_length_limit_that_the_run_has_raised(models):
    limits = Renderer(build_tiny_tokenizer(), template="plain", max_length=25)
    toolbox = Toolbox(agent=Agent(talk_forever))
    sampler = EpisodeSampler(NativeSampler(models, limits), toolbox, limits=limits)
    limits.max_length = 80
    with toolbox:
        rollouts = sampler.generate(load_agent_rows(ROWS)[0], sampling=Sampling(60), key=(0,))
    assert list_endings(rollouts) == ["max_new_tokens"] * 2


@pytest.mark.parametrize("is_async", [False, True])
def test_a_hung_agent_is_abandoned_while_the_others_finish(models, is_async):
    released, cancelled = threading.Event(), threading.Event()

    def solve(row, url, key):
        ask(url, key, [user("a")])
        return released.wait(60) if row["number"] else -2.0

    async def solve_async(row, url, key):
        await asyncio.to_thread(ask, url, key, [user("a")])
        try:
            return await asyncio.sleep(60) if row["number"] else -2.0
        except asyncio.CancelledError:
            cancelled.set()

    open_client()
    rollouts = play(models, solve_async if is_async else solve, num_samples=1, agent={"timeout": 1.0})
    released.set()
    assert list_endings(rollouts) == ["answered", "timeout"] and (not is_async or cancelled.wait(10))
    assert score(rollouts) == (-2.0, -2.0)


def score(rollouts, has_others=False):
    (reward,) = list_own_rewards(Toolbox(agent=Agent(talk_forever)), has_others=has_others)
    return fill_missing(reward(rollouts), rollouts).values


def test_waiting_for_the_policy_does_not_count_towards_the_time_limit(models, monkeypatch):
    start = slot_decoder.SlotDecoder.start
    monkeypatch.setattr(slot_decoder.SlotDecoder, "start", lambda *arguments: time.sleep(1.2) or start(*arguments))
    rollouts = play(models, talk_forever, rows=ROWS[:1], num_samples=1, max_turns=2, agent={"timeout": 1.0})
    assert list_endings(rollouts) == ["max_turns"]


def test_a_slow_agent_does_not_stall_the_others(models):
    other_is_done = threading.Event()

    def solve(row, url, key):
        assert row["number"] or other_is_done.wait(20)
        talk_forever(row, url, key)
        other_is_done.set()

    assert list_endings(play(models, solve, num_samples=1, max_turns=3)) == ["max_turns"] * 2


def test_a_crash_is_counted_and_scored_lowest_and_its_traceback_is_shown_once(models, monkeypatch):
    warnings = []
    monkeypatch.setattr(log, "warn", warnings.append)

    def solve(row, url, key):
        if row["number"] == 2:
            sys.exit(1)
        ask(url, key, [user("a")])
        return -3 / row["number"]

    rollouts = play(models, solve, rows=[{"number": number} for number in range(3)], num_samples=2)
    assert list_endings(rollouts) == ["agent_error"] * 2 + ["answered"] * 2 + ["agent_error"] * 2
    assert score(rollouts) == (-3.0,) * 6 and len(group_by_prompt(rollouts, 2)) == 3
    assert len(warnings) == 2 and any('return -3 / row["number"]' in warning for warning in warnings)


def test_an_agent_that_never_works_stops_at_once(models):
    with pytest.raises(TrainingError, match=r"8 of 8 episodes .* 8 max_length\nhint: raise data.max_length"):
        play(models, talk_forever, num_samples=4, max_length=2)


def test_a_result_that_is_no_score_is_refused(models):
    with pytest.raises(TrainingError, match=r"returned 'done' for row \d, which is not a finite number"):
        play(models, lambda row, url, key: "done")

    rollouts = play(models, lambda row, url, key: ask(url, key, [user("a")]).refusal)
    assert score(rollouts, has_others=True) == (0.0,) * 6
    with pytest.raises(TrainingError, match="returned no score for row 0, and there is no other reward"):
        score(rollouts)


def test_an_agent_may_return_metrics_with_or_without_a_score(models):
    def solve(row, url, key):
        ask(url, key, [user("a")])
        return {"score": 2, "called": True, "steps": None} if row["number"] else {"called": False, "steps": 3}

    rollouts = play(models, solve, num_samples=1)
    metrics = measure_episodes(list(map(build_episode_fields, rollouts)))
    assert [each.episode.score for each in rollouts] == [None, 2.0]
    assert (metrics["agent/called"], metrics["agent/steps"], metrics["episodes/failed"]) == (0.5, 3.0, 0.0)
    with pytest.raises(TrainingError, match=r"returned answer='4' for row \d, which is not a finite number"):
        play(models, lambda row, url, key: {"score": 1, "answer": "4"})


def test_a_response_id_continues_the_tokens_of_its_own_episode_only(models):
    identifiers = []

    def solve(row, url, key):
        create = partial(open_client().with_options(base_url=url, api_key=key).responses.create, model="x")
        for other in identifiers:
            with pytest.raises(openai.BadRequestError, match="not among the stored responses"):
                create(input="a", previous_response_id=other)
        identifiers.append(create(input=row["prompt"]).id)
        create(input="why?", previous_response_id=identifiers[-1])

    def solve_with_chat(row, url, key):
        ask(url, key, [user(row["prompt"]), ask(url, key, [user(row["prompt"])]), user("why?")])

    rollouts, expected = (play(models, each, agent={"concurrency": 1}) for each in (solve, solve_with_chat))
    assert list_endings(rollouts) == ["answered"] * 6 and group_by_prompt(rollouts, 3) == group_by_prompt(expected, 3)


def test_a_mistake_in_the_setup_is_named(models):
    with pytest.raises(ConfigError, match="cannot be called with a row, a URL and a key"):
        Agent(lambda row: 0)
    with pytest.raises(ConfigError, match="cannot import the agent 'missing_module:solve'"):
        Agent("missing_module:solve")
    with pytest.raises(ConfigError, match="cannot be combined with tools"):
        Toolbox((), Chatter, agent=Agent(talk_forever))


def test_a_server_that_fails_ends_the_batch_with_its_error(models, monkeypatch):
    def fail(*_):
        raise ImportError("a broken installation")

    def solve(row, base_url, api_key):
        time.sleep(0.5)

    monkeypatch.setattr("uvicorn.Server.run", fail)
    with pytest.raises(TrainingError, match=r"endpoint .* has stopped: ImportError\('a broken installation"):
        play(models, solve)
