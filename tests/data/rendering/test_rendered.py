"""A prompt that is already in the chat template is read as the messages from which it was rendered."""

import pytest
from tests.data import chat_templates as forms

from fairlead.data.rendering.rendered import RenderedPrompts
from fairlead.errors import DataError
from fairlead.types import Preference

SYSTEM, *TURNS = (
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Wo ist\n\nmein Päckchen?"},
    {"role": "assistant", "content": "Which one?"},
    {"role": "user", "content": "The 包裹."},
)
DEFAULT_SYSTEM = "{% if messages[0].role != 'system' %}<|im_start|>system\nYou help.<|im_end|>\n{% endif %}"
TEMPLATES = {
    "chatml": forms.CHATML,
    "default system": DEFAULT_SYSTEM + forms.CHATML,
    "llama": forms.LLAMA_3,
    "zephyr": forms.ZEPHYR,
    "phi": forms.PHI_3,
    "qwen3": forms.QWEN_3,
    "opens reasoning": forms.OPENS_THINK_TAG,
    "mistral": forms.MISTRAL,
}


@pytest.mark.parametrize("name", TEMPLATES)
def test_the_messages_are_restored(name):
    tokenizer = forms.build_byte_level_tokenizer(TEMPLATES[name])
    prompts = RenderedPrompts(tokenizer)

    for turns in [TURNS[:1], TURNS, *([] if name == "mistral" else [[SYSTEM, *TURNS]])]:
        text = tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True)
        assert prompts.restore(Preference(text, "Yes.", "No.")) == Preference(tuple(turns), "Yes.", "No.")


@pytest.mark.parametrize(
    ("ending", "chosen"),
    [("<|im_start|>assistant\n", "Yes.<|im_end|>\n"), ("", "<|im_start|>assistant\nYes.<|im_end|>\n")],
)
def test_the_markers_around_a_response_are_removed(ending, chosen):
    prompts = RenderedPrompts(forms.build_byte_level_tokenizer(TEMPLATES["default system"]))
    pair = Preference(f"<|im_start|>user\nTea?<|im_end|>\n{ending}", chosen, "No.")
    assert prompts.restore(pair) == Preference(({"role": "user", "content": "Tea?"},), "Yes.", "No.")


def test_a_prompt_that_asks_about_the_markers_stays_as_it_is():
    pair = Preference("What does <|im_start|>user\nHi<|im_end|> mean?", "A turn.", "No.")
    assert RenderedPrompts(forms.build_byte_level_tokenizer(forms.CHATML)).restore(pair) is pair


def test_turns_that_cannot_be_told_apart_are_refused():
    text = "<|im_start|>user\nTea?<|im_end|>\n<|im_start|>robot\nHm.<|im_end|>\n<|im_start|>assistant\n"
    with pytest.raises(DataError, match=r"already in the chat template.*\nhint: pass the messages without"):
        RenderedPrompts(forms.build_byte_level_tokenizer(forms.CHATML)).restore(Preference(text, "Yes.", "No."))
