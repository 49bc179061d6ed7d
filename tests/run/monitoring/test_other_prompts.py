"""The model is checked under its rows' system prompts, and on the task of the run that it started from."""

from types import SimpleNamespace

import pytest
from tests.end_to_end.scripted_runs import COMMON, HELP, PROMPTS, train
from tests.scripted import START

import fairlead
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.run.monitoring.other_prompts import add_system_prompts
from fairlead.types import Prompt

pytestmark = pytest.mark.whole_runs


@pytest.mark.parametrize(("num_distinct", "expected"), [(1, {"0"}), (2, {"0", "1"}), (40, {None})])
def test_built_in_prompts_get_the_system_prompts_that_rows_share(num_distinct, expected):
    rows = [
        ({"role": "system", "content": str(n % num_distinct)}, {"role": "user", "content": str(n)}) for n in range(40)
    ]
    prompts = add_system_prompts(SimpleNamespace(records=list(map(Prompt, rows))), [Prompt("Why?")] * 32)
    assert {None if each.prompt == "Why?" else each.prompt[0]["content"] for each in prompts} == expected


@pytest.mark.sample("label")
@pytest.mark.parametrize(
    ("taught", "finding"),
    [("Bolts", "are wrong"), ("Your order will leave our warehouse within three working days.", "are unlike")],
    ids=["label", "prose"],
)
def test_forgetting_the_earlier_runs_task_is_reported(taught, finding, tmp_path):
    rows = [{"prompt": f"Order {number}?", "response": taught} for number in range(80)]
    settings = {"train.steps": 1, "optim.learning_rate": 1e-4, "train.check_prompts": 0}
    first = train(tmp_path, "sft", {START: {taught: 0.55, HELP: 0.45}}, settings, data=rows)

    settings = COMMON | {"run.directory": str(tmp_path / "later"), "optim.learning_rate": 0.05, "train.steps": 4}
    second = fairlead.train("sft", settings, model=first, data=[row | {"response": HELP} for row in PROMPTS])
    text = format_verdict(second.summary["verdict"])
    assert f"100% of the greedy responses to the earlier run's prompts {finding}" in text and "No damage" not in text
