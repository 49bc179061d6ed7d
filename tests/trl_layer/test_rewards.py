"""`fairlead.trl.rewards` has the reward functions of TRL's scripts."""

from tests.trl_layer.cases import say

from fairlead.trl import rewards


def test_answers_are_compared_with_the_final_answer_of_a_worked_solution():
    completions = [say("assistant", text) for text in (r"It is \boxed{0.5}.", r"\boxed{2}", "1")]
    solution = [r"Divide 1 by 2, which gives $\boxed{\frac{1}{2}}$."] * 2 + [""]
    assert rewards.accuracy_reward(completions, solution) == [1, 0, None]


def test_an_answer_inside_the_reasoning_does_not_count():
    texts = [r"<think>3?</think>\boxed{4}", r"<think>\boxed{4}</think>5", r"<think>\boxed{4}"]
    assert rewards.reasoning_accuracy_reward(texts, ["4"] * 3) == [1, 0, 0]


def test_the_format_has_one_closed_block_at_the_start():
    texts = ["<think>\na\n</think>b", "<think>a", "b<think>a</think>", "<think>a</think><think>b</think>"]
    assert rewards.think_format_reward(texts) == [1, 0, 0, 0]


def test_the_length_penalty_is_linear_before_the_limit():
    responses = [[0] * length for length in (1, 6, 7, 10, 11)]
    assert rewards.get_soft_overlong_punishment(10, 4)(responses) == [0, 0, -0.25, -1, -1]
    assert rewards.get_soft_overlong_punishment(10, 0)(responses) == [0, 0, 0, 0, -1]
