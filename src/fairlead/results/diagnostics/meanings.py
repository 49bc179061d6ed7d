"""Short explanations of metrics, and whether higher or lower values are better."""

from __future__ import annotations

from typing import Literal, NamedTuple


class Meaning(NamedTuple):
    text: str
    better: Literal["more", "less", ""] = ""
    """Empty if neither direction is better."""


MEANINGS = {
    "gold": Meaning("the true quality of a response, which training never sees", "more"),
    "score": Meaning("the reward of a response, which is the proxy for quality that training raises", "more"),
    "win_rate": Meaning("share of prompts on which the model beats the reference; ties count half", "more"),
    "lc_win_rate": Meaning("length-controlled win rate: the win rate expected for responses of equal length"),
    "judge_win_rate": Meaning("share of responses that a judge prefers to the reference's; ties count half", "more"),
    "judge_lc_win_rate": Meaning("the judge's win rate expected for responses of equal length"),
    "judge_consistency": Meaning("share of comparisons that the judge decides the same way in both orders", "more"),
    "accuracy": Meaning("share of held-out pairs in which the chosen response scores higher", "more"),
    "length_accuracy": Meaning("accuracy of a baseline that always prefers the longer response"),
    "perplexity": Meaning("how surprising known good responses are to the model; the minimum is 1", "less"),
    "kl": Meaning("how far the model has moved from the reference, in nats per response"),
    "length": Meaning("tokens per response"),
    "finished": Meaning("share of responses that end before the length limit"),
    "distinct_1": Meaning("share of distinct words over all responses; a low value means repetition"),
    "distinct_2": Meaning("share of distinct word bigrams over all responses"),
    "rewards/accuracies": Meaning("share of pairs in which the chosen response has the higher reward", "more"),
    "rewards/margins": Meaning("reward of the chosen response minus that of the rejected one", "more"),
    "loss": Meaning("the objective that training minimises", "less"),
}
_PHRASES = {
    "gold": "the gold score",
    "score": "the reward",
    "win_rate": "the win rate",
    "accuracy": "the accuracy",
    "perplexity": "the perplexity",
}


def get_meaning(name: str) -> Meaning | None:
    """Look up a metric by name, with or without the prefix `eval/`."""
    if name.startswith("tasks/"):
        _, task, metric = name.split("/", 2)
        return Meaning(f"{metric} in {task}, by lm-evaluation-harness", "" if metric == "perplexity" else "more")
    return MEANINGS.get(name.removeprefix("eval/"))


def describe_metric(name: str) -> str:
    """Return a noun phrase for a metric that can rank runs. Any other name is that of a user's reward."""
    return _PHRASES.get(name, f"the \u201c{name}\u201d reward")
