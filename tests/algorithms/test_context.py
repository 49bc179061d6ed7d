"""Notes report how many records the length limits dropped or truncated, and which setting to raise."""

from collections import Counter

import pytest

from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.data.rendering.render import LengthCounts
from fairlead.types import Prompt

TASK = Task("ab", 2, ("a b", "b a"), seed=5)
TOTAL = "raise data.max_length (8) or lower rloo.max_new_tokens (2)"


@pytest.mark.parametrize(("prompt_limit", "advice"), [(None, TOTAL), (4, "raise data.max_prompt_length (4)")])
def test_a_note_names_the_limit_that_was_exceeded(tmp_path, prompt_limit, advice):
    settings = {"data.max_length": 8, "data.max_prompt_length": prompt_limit, "rloo.max_new_tokens": 2}
    stage = assemble_run(TASK, "rloo", settings, prompts(TASK), tmp_path, reward=TASK.reward).stage
    stage.count("mixed", LengthCounts(kept=3, cut=2))
    assert "; the model reads at most 8 tokens, so shorten them or lower" in stage.notes[-1]
    stage.models.causal.config.max_position_embeddings = 16
    stage.notes.clear()
    assert stage.prompts([Prompt("a b"), Prompt(" ".join("ab" * 10))], "eval") == [Prompt("a b")]
    stage.count("mixed", LengthCounts(kept=3, cut=2, dropped=Counter({"the prompt is no longer valid": 1})))
    dropped, unrelated, truncated = stage.notes
    assert dropped.startswith("1 of 2 eval records are dropped: ") and dropped.endswith(f"; {advice}")
    assert unrelated == "1 of 4 mixed records are dropped: the prompt is no longer valid"
    assert truncated == f"2 of 4 mixed records are truncated to 8 tokens; {TOTAL}"
