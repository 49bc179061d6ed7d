"""A saved reward in plain transformers: the scores that it was trained to give, however its texts get there."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer, pipeline

from fairlead.config import AdapterSection
from fairlead.data.pack import token_batch
from fairlead.data.render import Renderer
from fairlead.models.heads import RewardHeads
from fairlead.models.loading.load import load_tokenizer
from fairlead.models.roles import Models
from fairlead.models.saving.card import write_card
from fairlead.models.saving.reward_tokenizer import configure_for_classifier, restore_training_tokenizer
from fairlead.models.saving.save import finish_files, save_model
from fairlead.types import Demonstration
from tests.models.test_adapters import saved_base
from tests.tiny import scatter, tokenizer

PAIRS = [("why?", "the fuse is loose. "), ("does the lamp flicker?", "yes"), ("lamp?", "why does it? it is loose")]
CHAT = (
    "{% for turn in messages %}{{ turn.role + '\n' + turn.content + '<eos>\n' }}{% endfor %}"
    "{{ 'assistant\n' if add_generation_prompt else '' }}"
)
HEADS = RewardHeads("attributes", ("kind", "right"))


def conversation(prompt: str, response: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]


def saved(folder: Path, template: str, *, has_bos: bool, lora: bool, heads: RewardHeads | None) -> torch.Tensor:
    """A reward whose padding token is its end token, and the scores [N, K] that training reads."""
    made = Models(
        saved_base(folder / "base"), ("reward",), adapter=AdapterSection(rank=4) if lora else None, reward_heads=heads
    )
    scatter(made, 0.2)
    made.tokenizer = tokenizer()
    made.tokenizer.pad_token, made.tokenizer.chat_template = "<eos>", CHAT
    if has_bos:
        made.tokenizer.bos_token, made.tokenizer.add_bos_token = "<pad>", True
    renderer = Renderer(made.tokenizer, template=template, max_length=100)
    trees, _, _ = renderer.trees([Demonstration(prompt, response) for prompt, response in PAIRS])
    with torch.no_grad(), made.use("reward"):
        outputs = made(token_batch(trees, packed=True, pad_id=0), frozenset({"scores"}))
    save_model(made, folder / "model", template=template, chat_template=renderer.chat_template, ends=(renderer.eos,))
    return outputs.scores[:, None] if heads is None else outputs.head_scores


@pytest.mark.parametrize("template", ["chat", "hh"])
@pytest.mark.parametrize("has_bos", [False, True])
@pytest.mark.parametrize("lora", [False, True])
def test_plain_transformers_give_the_trained_scores(template: str, has_bos: bool, lora: bool, tmp_path: Path) -> None:
    heads = HEADS if lora else None
    wanted = saved(tmp_path, template, has_bos=has_bos, lora=lora, heads=heads)
    found = AutoTokenizer.from_pretrained(tmp_path / "model")
    given: dict[str, Any] = {}
    if lora:  # an adapter has no settings of the model's own: its card names these
        given = {"num_labels": 2, "pad_token_id": found.pad_token_id, "problem_type": "regression"}
    model = AutoModelForSequenceClassification.from_pretrained(tmp_path / "model", **given).eval()
    asked = [conversation(*pair) for pair in PAIRS]
    texts = found.apply_chat_template(asked, tokenize=False)
    for side in ("right", "left"):
        batch = found(texts, padding=True, padding_side=side, return_tensors="pt")
        with torch.no_grad():
            torch.testing.assert_close(model(**batch).logits, wanted, atol=1e-5, rtol=0)
    batch = found.apply_chat_template(asked, padding=True, return_dict=True, return_tensors="pt")
    with torch.no_grad():
        torch.testing.assert_close(model(**batch).logits, wanted, atol=1e-5, rtol=0)
    classify: Any = pipeline("text-classification", model=model, tokenizer=found)
    scores = [{each["label"]: each["score"] for each in row} for row in classify(texts, top_k=None)]
    names = list(model.config.id2label.values())
    torch.testing.assert_close(
        torch.tensor([[row[name] for name in names] for row in scores]), wanted, atol=1e-5, rtol=0
    )


@pytest.mark.parametrize("lora", [False, True])
def test_the_card_of_a_reward_says_how_to_ask_it(lora: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wanted = saved(tmp_path, "chat", has_bos=False, lora=lora, heads=HEADS)
    write_card(tmp_path / "model", None)
    code = (tmp_path / "model" / "README.md").read_text("utf-8").split("```python\n")[1].split("```")[0]
    monkeypatch.chdir(tmp_path / "model")
    names: dict[str, Any] = {}
    exec(code.replace("Name a fruit.", PAIRS[1][0]).replace("Cherry.", PAIRS[1][1]), names)
    torch.testing.assert_close(names["scores"].detach()[0], wanted[1], atol=1e-5, rtol=0)


def test_our_renderer_reads_a_saved_reward_as_it_was_trained(tmp_path: Path) -> None:
    saved(tmp_path, "hh", has_bos=True, lora=False, heads=None)
    found = load_tokenizer(str(tmp_path / "model"))
    assert found("why?").input_ids[0] == found.bos_token_id
    ids = Renderer(found, template="hh", max_length=100).prompt_ids(["why?"])[0]
    assert found.decode(ids) == "<pad>Human: why?\n\nAssistant:"
    found.save_pretrained(tmp_path / "model")
    finish_files(tmp_path / "model")  # as a merge does, which does not know the end token
    again = AutoTokenizer.from_pretrained(tmp_path / "model")
    assert again.apply_chat_template(conversation("a", "b"), tokenize=False).endswith("\n\nAssistant: b<eos>")
    assert again("why?").input_ids[0] != again.bos_token_id


def test_the_end_of_a_response_may_be_another_token_than_that_of_the_text() -> None:
    found = tokenizer()
    found.chat_template = (
        "{% for turn in messages %}{{ turn.content }}{% if not loop.last %}<pad>{% endif %}{% endfor %}"
    )
    configure_for_classifier(found, found.convert_tokens_to_ids("<pad>"))
    assert found.pad_token == "<eos>"
    assert found.apply_chat_template(conversation("a", "b "), tokenize=False) == "a<pad>b<pad>"
    restore_training_tokenizer(found)
    assert found.apply_chat_template(conversation("a", "b "), tokenize=False) == "a<pad>b "


def test_a_tokenizer_with_one_special_token_pads_with_what_no_text_ends_in() -> None:
    """GPT-2's: byte-level, `<|endoftext|>` alone. A vocabulary that grew would not fit the embeddings."""
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    made = Tokenizer(models.BPE())
    made.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    trainer = trainers.BpeTrainer(
        vocab_size=300, special_tokens=["<|endoftext|>"], initial_alphabet=pre_tokenizers.ByteLevel.alphabet()
    )
    made.train_from_iterator(["a  b    c        d"] * 20, trainer)
    found = PreTrainedTokenizerFast(tokenizer_object=made, eos_token="<|endoftext|>", pad_token="<|endoftext|>")
    vocabulary, ids = found.get_vocab(), found("a    b        c").input_ids
    configure_for_classifier(found, 0)
    assert set(str(found.pad_token)) == {"Ġ"}
    assert found.get_vocab() == vocabulary
    assert found("a    b        c").input_ids == ids
