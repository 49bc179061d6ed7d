"""A scoring server works while sampling continues, and the scores are those of scoring afterwards."""

import json

import pytest
from tests.families import build_prepared_base
from tests.rollout.rewards.reward_server import server as server
from tests.tiny import CPU, build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.errors import TrainingError
from fairlead.models.roles import Models
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.prefetch import prefetch_scores
from fairlead.rollout.rewards import open_reward
from fairlead.types import Prompt, Sampling

PROMPTS = [Prompt("why " * (1 + index % 4) + str(index), columns={"answer": index}) for index in range(9)]


def sample_and_prefetch(source):
    renderer = Renderer(build_tiny_tokenizer(), template="plain", max_length=99)
    sampler = NativeSampler(Models(build_prepared_base("llama"), ("policy",)), renderer, rows=4)
    reward = open_reward(source, renderer, device=CPU)
    with prefetch_scores(sampler, reward, 3):
        rollouts = sampler.generate(PROMPTS, sampling=Sampling(24, shortest_limit=1), key=(0,), num_samples=3)
    assert sampler.on_finished is None
    return reward, rollouts


def score_by_length_and_answer(body):
    scores = [len(text) + 100 * answer for text, answer in zip(body["outputs"], body["answer"], strict=True)]
    return 200, json.dumps({"scores": scores}).encode()


@pytest.mark.sample("True")
@pytest.mark.parametrize("is_weighted", [False, True])
def test_each_response_is_sent_once_with_the_others_of_its_prompt(server, is_weighted):
    server.answer = score_by_length_and_answer
    reward, rollouts = sample_and_prefetch({"url": server.url, "weight": 2.0 if is_weighted else 1.0})
    assert len(server.seen) >= 2
    scores = reward(rollouts).values
    expected = [len(rollout.text) + 100 * rollout.prompt.columns["answer"] for rollout in rollouts]
    assert list(scores) == [(1 + is_weighted) * score for score in expected]
    requests = [body["answer"] for body, _ in server.seen]
    assert sum(map(len, requests)) == 27
    assert {answers.count(answer) for answers in requests for answer in answers} == {3}
    assert reward(rollouts).values == scores and len(server.seen[-1][0]["outputs"]) == 27  # Nothing is kept.


def test_a_failure_is_reported_by_the_scoring_and_an_outage_is_survived(server):
    server.answer = lambda _: (400, b"no")
    reward, rollouts = sample_and_prefetch({"url": server.url})
    assert len(server.seen) == 1
    with pytest.raises(TrainingError, match="400"):
        reward(rollouts)
    server.answer = score_by_length_and_answer
    assert len(reward(rollouts).values) == 27
