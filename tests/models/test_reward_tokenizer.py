"""Tests that a saved reward model gives its training scores in transformers, however the texts are tokenized."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer, pipeline

from fairlead.config import AdapterSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Renderer
from fairlead.models.heads import RewardHeads
from fairlead.models.loading.reward_tokenizer import configure_for_classifier, restore_training_tokenizer
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.roles import Models
from fairlead.models.saving.card import write_card
from fairlead.models.saving.files import finish_files
from fairlead.models.saving.save import save_model
from fairlead.types import Demonstration
from tests.models.bases import save_and_load_base
from tests.tiny import build_tiny_tokenizer, randomize_weights

PAIRS = [("why?", "the fuse is loose. "), ("does the lamp flicker?", "yes"), ("lamp?", "why does it? it is loose")]
CHAT = (
    "{% for turn in messages %}{{ turn.role + '\n' + turn.content + '<eos>\n' }}{% endfor %}"
    "{{ 'assistant\n' if add_generation_prompt else '' }}"
)
HEADS = RewardHeads("attributes", ("kind", "right"))


def build_conversation(prompt: str, response: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]


def save_reward_model(
    folder: Path, template: str, *, has_bos: bool, lora: bool, heads: RewardHeads | None
) -> torch.Tensor:
    """Save a reward model that pads with its EOS token, and return the scores [N, K] that training computes."""
    models = Models(
        save_and_load_base(folder / "base"),
        ("reward",),
        adapter=AdapterSection(rank=4) if lora else None,
        reward_heads=heads,
    )
    randomize_weights(models, 0.2)
    models.tokenizer = build_tiny_tokenizer()
    models.tokenizer.pad_token, models.tokenizer.chat_template = "<eos>", CHAT
    if has_bos:
        models.tokenizer.bos_token, models.tokenizer.add_bos_token = "<pad>", True
    renderer = Renderer(models.tokenizer, template=template, max_length=100)
    trees, _, _ = renderer.trees([Demonstration(prompt, response) for prompt, response in PAIRS])
    with torch.no_grad(), models.use("reward"):
        outputs = models(token_batch(trees, packed=True, pad_id=0), frozenset({"scores"}))
    save_model(models, folder / "model", template=template, chat_template=renderer.chat_template, ends=(renderer.eos,))
    return outputs.scores[:, None] if heads is None else outputs.head_scores


@pytest.mark.sample("False-True-chat")
@pytest.mark.parametrize("template", ["chat", "hh"])
@pytest.mark.parametrize("has_bos", [False, True])
@pytest.mark.parametrize("lora", [False, True])
def test_transformers_gives_the_same_scores_as_training(
    template: str, has_bos: bool, lora: bool, tmp_path: Path
) -> None:
    heads = HEADS if lora else None
    expected = save_reward_model(tmp_path, template, has_bos=has_bos, lora=lora, heads=heads)
    reward_tokenizer = AutoTokenizer.from_pretrained(tmp_path / "model")
    kwargs: dict[str, Any] = {}
    if lora:  # An adapter has no model configuration, so its card lists these settings.
        kwargs = {"num_labels": 2, "pad_token_id": reward_tokenizer.pad_token_id, "problem_type": "regression"}
    model = AutoModelForSequenceClassification.from_pretrained(tmp_path / "model", **kwargs).eval()
    conversations = [build_conversation(*pair) for pair in PAIRS]
    texts = reward_tokenizer.apply_chat_template(conversations, tokenize=False)
    for side in ("right", "left"):
        batch = reward_tokenizer(texts, padding=True, padding_side=side, return_tensors="pt")
        with torch.no_grad():
            torch.testing.assert_close(model(**batch).logits, expected, atol=1e-5, rtol=0)
    batch = reward_tokenizer.apply_chat_template(conversations, padding=True, return_dict=True, return_tensors="pt")
    with torch.no_grad():
        torch.testing.assert_close(model(**batch).logits, expected, atol=1e-5, rtol=0)
    classify: Any = pipeline("text-classification", model=model, tokenizer=reward_tokenizer)
    scores = [{each["label"]: each["score"] for each in row} for row in classify(texts, top_k=None)]
    names = list(model.config.id2label.values())
    torch.testing.assert_close(
        torch.tensor([[row[name] for name in names] for row in scores]), expected, atol=1e-5, rtol=0
    )


@pytest.mark.parametrize("lora", [False, True])
def test_the_example_code_in_a_reward_card_gives_the_training_scores(
    lora: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = save_reward_model(tmp_path, "chat", has_bos=False, lora=lora, heads=HEADS)
    write_card(tmp_path / "model", None)
    code = (tmp_path / "model" / "README.md").read_text("utf-8").split("```python\n")[1].split("```")[0]
    monkeypatch.chdir(tmp_path / "model")
    names: dict[str, Any] = {}
    exec(code.replace("Name a fruit.", PAIRS[1][0]).replace("Cherry.", PAIRS[1][1]), names)
    torch.testing.assert_close(names["scores"].detach()[0], expected[1], atol=1e-5, rtol=0)


def test_our_renderer_reads_a_saved_reward_as_it_was_trained(tmp_path: Path) -> None:
    save_reward_model(tmp_path, "hh", has_bos=True, lora=False, heads=None)
    reward_tokenizer = load_tokenizer(str(tmp_path / "model"))
    assert reward_tokenizer("why?").input_ids[0] == reward_tokenizer.bos_token_id
    ids = Renderer(reward_tokenizer, template="hh", max_length=100).prompt_ids(["why?"])[0]
    assert reward_tokenizer.decode(ids) == "<pad>Human: why?\n\nAssistant:"
    reward_tokenizer.save_pretrained(tmp_path / "model")
    finish_files(tmp_path / "model")  # A merge does this too, without knowing the EOS token.
    reloaded = AutoTokenizer.from_pretrained(tmp_path / "model")
    assert reloaded.apply_chat_template(build_conversation("a", "b"), tokenize=False).endswith("\n\nAssistant: b<eos>")
    assert reloaded("why?").input_ids[0] != reloaded.bos_token_id


def test_a_response_may_end_with_a_token_other_than_eos() -> None:
    reward_tokenizer = build_tiny_tokenizer()
    reward_tokenizer.chat_template = (
        "{% for turn in messages %}{{ turn.content }}{% if not loop.last %}<pad>{% endif %}{% endfor %}"
    )
    configure_for_classifier(reward_tokenizer, reward_tokenizer.convert_tokens_to_ids("<pad>"))
    assert reward_tokenizer.pad_token == "<eos>"
    assert reward_tokenizer.apply_chat_template(build_conversation("a", "b "), tokenize=False) == "a<pad>b<pad>"
    restore_training_tokenizer(reward_tokenizer)
    assert reward_tokenizer.apply_chat_template(build_conversation("a", "b "), tokenize=False) == "a<pad>b "


def test_a_tokenizer_with_one_special_token_pads_with_a_token_that_ends_no_text() -> None:
    """GPT-2's byte-level tokenizer has only `<|endoftext|>`. Adding a token would not fit the embeddings."""
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    trainer = trainers.BpeTrainer(
        vocab_size=300, special_tokens=["<|endoftext|>"], initial_alphabet=pre_tokenizers.ByteLevel.alphabet()
    )
    backend.train_from_iterator(["a  b    c        d"] * 20, trainer)
    reward_tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token="<|endoftext|>", pad_token="<|endoftext|>"
    )
    vocabulary, ids = reward_tokenizer.get_vocab(), reward_tokenizer("a    b        c").input_ids
    configure_for_classifier(reward_tokenizer, 0)
    assert set(str(reward_tokenizer.pad_token)) == {"Ġ"}
    assert reward_tokenizer.get_vocab() == vocabulary
    assert reward_tokenizer("a    b        c").input_ids == ids
