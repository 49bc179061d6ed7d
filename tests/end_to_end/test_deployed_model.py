"""The saved model gets the same prompt, and writes the same text, as the model that the run has checked."""

import pytest
from tests.end_to_end.scripted_runs import HELP, MOSTLY_HELPS, train
from tests.scripted import build_tokenizer
from transformers import AutoTokenizer

from fairlead.inference.export.ollama import build_go_template

QUICK = {"train.steps": 1, "train.check_prompts": 0}


def write_rows(system_prompts):
    turns = [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": HELP}]
    return [{"messages": [{"role": "system", "content": text}, *turns]} for text in system_prompts]


@pytest.mark.parametrize(
    ("system_prompts", "settings", "is_saved"),
    [
        (["Sell bikes."] * 4, {}, True),
        (["Sell bikes."] * 3 + ["Sell boats."], {}, False),
        (["Sell bikes."] * 4, {"data.system_prompt": ""}, False),
    ],
)
def test_a_system_prompt_that_all_rows_share_is_saved_in_the_template(tmp_path, system_prompts, settings, is_saved):
    run = train(
        tmp_path, "sft", MOSTLY_HELPS, QUICK | {"data.eval_fraction": 0} | settings, data=write_rows(system_prompts)
    )
    tokenizer = AutoTokenizer.from_pretrained(run.path / "model")
    assert ("Sell" in tokenizer.apply_chat_template([{"role": "user", "content": "Hi"}], tokenize=False)) == is_saved


def test_added_tags_remain_text_and_the_tokens_of_the_template_become_special(tmp_path):
    settings = QUICK | {"data.template": "chatml", "model.add_tokens": ["<cite>", "<|im_start|>", "<|im_end|>"]}
    run = train(tmp_path, "sft", MOSTLY_HELPS, settings, data=[{"prompt": "Who?", "response": "<cite>Ada"}])

    tokenizer = AutoTokenizer.from_pretrained(run.path / "model")
    ids = tokenizer.encode("<|im_start|><cite><|im_end|>", add_special_tokens=False)
    assert len(ids) == 3
    assert tokenizer.decode(ids, skip_special_tokens=True) == "<cite>"


def test_braces_and_quotes_of_a_system_prompt_are_text_in_a_modelfile():
    opening = """{% if messages[0].role != 'system' %}{{ 'Keep {{name}} and \"\"\"\\\\.' }}{% endif %}"""
    tokenizer = build_tokenizer(opening + "{% for m in messages %}[{{ m.content }}]{% endfor %}")
    assert r'{{ "Keep {{name}} and \x22\x22\x22\\.[" }}{{ .Content }}' in build_go_template(tokenizer)
