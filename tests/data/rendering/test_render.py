"""Tests for rendering records to token trees.

The tokenizer has one token per character, so every expected id can be computed by hand.
"""

from typing import Any

import pytest
from tokenizers import Regex, Tokenizer, decoders, pre_tokenizers, processors
from tokenizers.models import BPE, WordLevel
from transformers import PreTrainedTokenizerFast

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.data.rendering.trees import LengthLimit
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Message, Preference, Prompt, Ranking, Text

PAD, EOS, BOS = 0, 1, 2
SPECIAL = ["<pad>", "<eos>", "<bos>"]
CHARACTERS = [chr(code) for code in range(32, 127)] + ["\n"]

CHAT = (
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}{{ eos_token }}\n{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
TURNS: list[Message] = [
    {"role": "system", "content": "S"},
    {"role": "user", "content": "Q"},
    {"role": "assistant", "content": "A"},
    {"role": "user", "content": "R"},
]


def encode(text: str) -> tuple[int, ...]:
    return tuple(len(SPECIAL) + CHARACTERS.index(character) for character in text)


def build_tokenizer(*, add_bos: bool = False, chat: str | None = None, **special: str | None) -> Any:
    """Build a character tokenizer that parses special tokens in the text. With ``add_bos``, it prepends BOS."""
    backend = Tokenizer(WordLevel({token: i for i, token in enumerate([*SPECIAL, *CHARACTERS])}, unk_token="<pad>"))
    backend.pre_tokenizer = pre_tokenizers.Split(Regex(r"[\s\S]"), "isolated")
    backend.decoder = decoders.Fuse()
    if add_bos:
        backend.post_processor = processors.TemplateProcessing(single="<bos> $A", special_tokens=[("<bos>", BOS)])
    names = {"pad_token": "<pad>", "eos_token": "<eos>", "bos_token": "<bos>"} | special
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, clean_up_tokenization_spaces=False, **names)
    tokenizer.chat_template = chat
    return tokenizer


def build_renderer(template: str = "plain", max_length: int = 100, **options: Any) -> Renderer:
    limits = {name: options.pop(name) for name in ("max_prompt_length", "loss_on") if name in options}
    return Renderer(build_tokenizer(**options), template=template, max_length=max_length, **limits)


def render_tree(renderer: Renderer, record: Any) -> Tree:
    (tree,), kept, counts = renderer.trees([record])
    assert (kept, counts.kept) == ([0], 1)
    return tree


# --- templates -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("template", "single_turn", "multi_turn", "response"),
    [
        ("plain", "Q", "SQAR", "B"),
        (
            "question-answer",
            "Question: Q\n\nAnswer:",
            "System: S\n\nQuestion: Q\n\nAnswer: A\n\nQuestion: R\n\nAnswer:",
            " B",
        ),
        ("hh", "Human: Q\n\nAssistant:", "System: S\n\nHuman: Q\n\nAssistant: A\n\nHuman: R\n\nAssistant:", " B"),
        (
            "chat",
            "[user]Q<eos>\n[assistant]",
            "[system]S<eos>\n[user]Q<eos>\n[assistant]A<eos>\n[user]R<eos>\n[assistant]",
            "B",
        ),
    ],
)
def test_each_template_renders_the_expected_text(
    template: str, single_turn: str, multi_turn: str, response: str
) -> None:
    renderer = build_renderer(template, chat=CHAT)
    assert renderer.prompt_text("Q") == renderer.prompt_text([{"role": "user", "content": "Q"}]) == single_turn
    assert renderer.prompt_text(TURNS) == multi_turn
    assert renderer.response_text("Q", "B") == renderer.response_text(TURNS, "B") == response


@pytest.mark.parametrize("template", ["plain", "question-answer", "hh", "chat"])
def test_the_tree_contains_the_tokens_of_the_rendered_text_and_one_end_token(template: str) -> None:
    renderer = build_renderer(template, chat=CHAT)
    tree = render_tree(renderer, Demonstration("Q", "B"))
    texts = {
        "plain": (encode("Q"), encode("B")),
        "question-answer": (encode("Question: Q\n\nAnswer:"), encode(" B")),
        "hh": (encode("Human: Q\n\nAssistant:"), encode(" B")),
        "chat": ((*encode("[user]Q"), EOS, *encode("\n[assistant]")), encode("B")),
    }
    prompt, response = texts[template]
    assert tree == Tree(prompt, ((*response, EOS),))


def test_auto_selects_the_tokenizers_chat_template_if_it_has_one() -> None:
    assert build_renderer("auto", chat=CHAT).template == "chat"
    assert build_renderer("auto").template == "plain"


def test_invalid_template_settings_raise() -> None:
    with pytest.raises(
        DataError, match=r"unknown template 'vicuna'\nhint: available: chat, alpaca, chatml, hash, hh, "
    ):
        build_renderer("vicuna")
    with pytest.raises(DataError, match=r"loss_on='prompt' is not one of auto, response, assistant, all"):
        build_renderer(loss_on="prompt")
    with pytest.raises(DataError, match=r"data\.template=chat, but the tokenizer has no chat template"):
        build_renderer("chat")
    with pytest.raises(DataError, match=r"no end-of-sequence token, and data\.template=plain defines none\nhint: set"):
        build_renderer(eos_token=None)


def test_a_template_with_its_own_end_token_needs_no_tokenizer_eos() -> None:
    bare = build_tokenizer(chat="{% for m in messages %}[{{ m.role }}]{{ m.content }}<pad>{% endfor %}", eos_token=None)
    renderer = Renderer(bare, max_length=99)
    assert render_tree(renderer, Demonstration("Q", "B")) == Tree(
        (*encode("[user]Q"), PAD), ((*encode("[assistant]B"), PAD),)
    )
    assert render_tree(renderer, Text("T")) == Tree((), ((*encode("T"), PAD),))


def test_a_chat_template_that_changes_the_prompt_when_the_response_follows_raises() -> None:
    unstable_template = "{% for m in messages %}{{ messages | length }}{{ m.content }}{% endfor %}"
    with pytest.raises(DataError, match="renders a prompt differently once the response follows it"):
        build_renderer("chat", chat=unstable_template).trees([Demonstration("Q", "B")])


def test_a_chat_template_that_rejects_the_turns_raises_a_data_error() -> None:
    strict = "{% if messages | length > 1 %}{{ raise_exception('one turn') }}{% endif %}"
    with pytest.raises(DataError, match=r"with the roles system, user, assistant, user: one turn\nhint: correct"):
        build_renderer("chat", chat=strict).prompts([Prompt(TURNS)])


# --- the prompt is a prefix ----------------------------------------------------------------------------------------


def build_merging_tokenizer() -> Any:
    """Build a tokenizer that merges `a` and `b` into one token wherever they are adjacent."""
    backend = Tokenizer(BPE({"<eos>": 0, "a": 1, "b": 2, "ab": 3}, [("a", "b")]))
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<eos>", pad_token="<eos>")


def test_prompt_tokens_are_a_prefix_of_the_row_even_if_they_could_merge_with_the_response() -> None:
    tokenizer = build_merging_tokenizer()
    assert tokenizer("ba").input_ids == [2, 1]
    assert tokenizer("bab").input_ids == [2, 3]  # the prompt's ids are not a prefix of these
    renderer = Renderer(tokenizer, template="plain", max_length=10)
    tree = render_tree(renderer, Preference("ba", "b", "bb"))
    assert tree == Tree((2, 1), ((2, 0), (2, 2, 0)))
    assert token_batch([tree], packed=True, pad_id=0).input_ids[0, :2].tolist() == [2, 1]


@pytest.mark.parametrize("add_bos", [False, True])
@pytest.mark.parametrize("template", ["plain", "question-answer", "hh", "chat"])
def test_training_and_sampling_give_a_prompt_the_same_tokens(template: str, add_bos: bool) -> None:
    renderer = build_renderer(template, chat=CHAT, add_bos=add_bos)
    for prompt in ("Why?", TURNS):
        tree = render_tree(renderer, Demonstration(prompt, "Because."))
        ((kept, sampled),), _ = renderer.prompts([Prompt(prompt)])
        assert kept.prompt == prompt
        assert sampled == tree.prompt


# --- EOS and BOS tokens --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("response", ["B", "B<eos>", "B<eos><eos>"])
@pytest.mark.parametrize("template", ["plain", "chat"])
def test_the_end_token_appears_once_and_is_trained_on(template: str, response: str) -> None:
    tree = render_tree(build_renderer(template, chat=CHAT), Demonstration("Q", response))
    assert tree.responses == ((*encode("B"), EOS),)
    batch = token_batch([tree], packed=True, pad_id=PAD)
    assert batch.input_ids[batch.loss_mask].tolist() == [*encode("B"), EOS]
    assert batch.counts["token"] == 2.0


def test_an_end_token_inside_a_response_is_kept() -> None:
    tree = render_tree(build_renderer(), Demonstration("Q", "A<eos>B"))
    assert tree.responses == ((*encode("A"), EOS, *encode("B"), EOS),)


def test_an_end_token_is_added_if_the_chat_template_has_none() -> None:
    bare = CHAT.replace("{{ eos_token }}\n", "")
    tree = render_tree(build_renderer("chat", chat=bare), Demonstration("Q", "B"))
    assert tree == Tree(encode("[user]Q[assistant]"), ((*encode("B"), EOS),))


def test_a_truncated_response_has_no_end_token() -> None:
    renderer = build_renderer(max_length=5)
    trees, _, counts = renderer.trees([Demonstration("QQ", "abc"), Demonstration("QQ", "ab")])
    assert [tree.responses for tree in trees] == [(encode("abc"),), ((*encode("ab"), EOS),)]
    assert (counts.kept, counts.cut) == (2, 1)


@pytest.mark.parametrize(("add_bos", "start"), [(False, ()), (True, (BOS,))])
def test_bos_appears_once_if_the_tokenizer_adds_it(add_bos: bool, start: tuple[int, ...]) -> None:
    renderer = build_renderer(add_bos=add_bos)
    assert render_tree(renderer, Demonstration("Q", "B")) == Tree((*start, *encode("Q")), ((*encode("B"), EOS),))
    assert renderer.prompts([Prompt("Q")])[0][0][1] == (*start, *encode("Q"))
    assert render_tree(renderer, Text("T")) == Tree((), ((*start, *encode("T"), EOS),))


def test_a_text_that_starts_with_bos_gets_no_second_one() -> None:
    renderer = build_renderer(add_bos=True)
    assert render_tree(renderer, Demonstration("<bos>Q", "B")).prompt == (BOS, *encode("Q"))
    assert renderer.prompts([Prompt("<bos>Q")])[0][0][1] == (BOS, *encode("Q"))


@pytest.mark.parametrize("add_bos", [False, True])
def test_a_template_that_writes_bos_gets_no_second_one(add_bos: bool) -> None:
    tree = render_tree(build_renderer("chat", chat="{{ bos_token }}" + CHAT, add_bos=add_bos), Demonstration("Q", "B"))
    assert tree == Tree((BOS, *encode("[user]Q"), EOS, *encode("\n[assistant]")), ((*encode("B"), EOS),))


def test_a_tokenizer_without_bos_is_supported() -> None:
    assert render_tree(build_renderer(bos_token=None), Demonstration("Q", "B")) == Tree(
        encode("Q"), ((*encode("B"), EOS),)
    )


def test_decoding_strips_special_tokens_and_surrounding_whitespace() -> None:
    assert build_renderer().decode([BOS, *encode(" a b\n"), EOS, PAD]) == "a b"


# --- limits --------------------------------------------------------------------------------------------------------


def test_prompts_longer_than_the_limit_are_dropped_and_counted() -> None:
    records = [Demonstration("Q" * length, "B") for length in (3, 4, 5, 6)]
    trees, kept, counts = build_renderer(max_prompt_length=4).trees(records)
    assert [len(tree.prompt) for tree in trees] == [3, 4]
    assert (kept, counts.kept, counts.cut) == ([0, 1], 2, 0)
    assert dict(counts.dropped) == {"prompt longer than 4 tokens": 2}
    prompts, counts = build_renderer(max_prompt_length=4).prompts([Prompt(record.prompt) for record in records])
    assert [len(row) for _, row in prompts] == [3, 4]
    assert dict(counts.dropped) == {"prompt longer than 4 tokens": 2}


@pytest.mark.parametrize("limit", [None, 5, 50])
def test_a_prompt_always_leaves_room_for_one_token(limit: int | None) -> None:
    trees, kept, counts = build_renderer(max_length=5, max_prompt_length=limit).trees(
        [Demonstration("Q" * 4, "B"), Demonstration("Q" * 5, "B")]
    )
    assert (kept, trees) == ([0], [Tree(encode("QQQQ"), (encode("B"),))])
    assert dict(counts.dropped) == {"prompt longer than 4 tokens": 1}


def test_bos_counts_towards_the_prompt_length() -> None:
    _, counts = build_renderer(max_prompt_length=4, add_bos=True).prompts([Prompt("QQQ"), Prompt("QQQQ")])
    assert dict(counts.dropped) == {"prompt longer than 4 tokens": 1}


def test_a_prompt_without_tokens_is_dropped_and_counted() -> None:
    trees, kept, counts = build_renderer().trees([Demonstration("", "B"), Demonstration("Q", "B")])
    assert (len(trees), kept, dict(counts.dropped)) == (1, [1], {"the prompt has no tokens": 1})


def test_both_sides_of_a_pair_are_truncated_and_the_pair_is_counted_once() -> None:
    trees, _, counts = build_renderer(max_length=4).trees([Preference("Q", "abcd", "xyz"), Preference("Q", "ab", "x")])
    assert trees == [
        Tree(encode("Q"), (encode("abc"), encode("xyz"))),
        Tree(encode("Q"), ((*encode("ab"), EOS), (*encode("x"), EOS))),
    ]
    assert (counts.kept, counts.cut) == (2, 1)


def test_a_pair_whose_sides_are_equal_after_truncation_is_dropped_and_counted() -> None:
    records = [Preference("Q", "same beginning, good end", "same beginning, bad end"), Preference("Q", "a", "b")]
    trees, kept, counts = build_renderer(max_length=10).trees(records)
    assert (kept, len(trees), counts.kept, counts.cut) == ([1], 1, 1, 0)
    assert dict(counts.dropped) == {"both sides cut to the same tokens": 1}


@pytest.mark.parametrize(
    ("record", "limit"),
    [
        (Demonstration("QQQQQ", "B"), LengthLimit.PROMPT),
        (Preference("Q", "same beginning, good", "same beginning, bad"), LengthLimit.TOTAL),
        (Ranking("Q", ("same beginning, good", "same beginning, bad", "other")), LengthLimit.TOTAL),
        (Demonstration("", "B"), None),
    ],
)
def test_a_drop_reason_maps_to_the_limit_that_caused_it(record: Any, limit: LengthLimit | None) -> None:
    limited = build_renderer(max_length=10, max_prompt_length=4)
    (reason,) = limited.limited([record])[2].dropped
    assert limited.find_exceeded_limit(reason) is limit


def test_the_longer_side_of_a_pair_may_continue_the_shorter_one() -> None:
    """`ab` with an end token differs from `abc` without one."""
    trees, _, _ = build_renderer(max_length=4).trees([Preference("Q", "ab", "abc")])
    assert trees == [Tree(encode("Q"), ((*encode("ab"), EOS), encode("abc")))]


def test_plain_text_is_not_truncated_and_is_rendered_as_a_response() -> None:
    trees, kept, counts = build_renderer(max_length=2).trees([Text("long text"), Text("x")])
    assert trees == [Tree((), ((*encode("long text"), EOS),)), Tree((), ((*encode("x"), EOS),))]
    assert (kept, counts.kept, counts.cut) == ([0, 1], 2, 0)


# --- rankings and labels -------------------------------------------------------------------------------------------


def test_a_ranking_is_a_tree_with_all_its_responses_in_their_order() -> None:
    tree = render_tree(build_renderer(), Ranking("Q", ("ab", "c", "d")))
    assert tree == Tree(encode("Q"), ((*encode("ab"), EOS), (*encode("c"), EOS), (*encode("d"), EOS)))


def test_a_ranking_is_dropped_if_truncation_makes_different_responses_equal() -> None:
    records = [Ranking("Q", ("abc", "x", "abd")), Ranking("Q", ("x", "x", "y"))]
    _, kept, counts = build_renderer(max_length=3).trees(records)
    assert (kept, dict(counts.dropped)) == ([1], {"two responses cut to the same tokens": 1})


@pytest.mark.parametrize("template", ["plain", "hh"])
@pytest.mark.parametrize(("add_bos", "start"), [(False, EOS), (True, BOS)])
def test_a_labelled_text_without_a_prompt_is_preceded_only_by_a_start_token(
    template: str, add_bos: bool, start: int
) -> None:
    tree = render_tree(build_renderer(template, add_bos=add_bos), Labelled("", "good film", True))
    assert tree == Tree((start,), ((*encode("good film"), EOS),))
    assert token_batch([tree], packed=True, pad_id=PAD).counts == {"token": 10.0, "sequence": 1.0}


def test_a_labelled_response_is_rendered_like_a_demonstration() -> None:
    record = Labelled("Q", "B", False)
    assert render_tree(build_renderer("hh"), record) == render_tree(build_renderer("hh"), Demonstration("Q", "B"))


def test_loss_on_applies_only_to_demonstrations() -> None:
    for record in (Preference(TURNS, "B", "C"), Ranking(TURNS, ("B", "C")), Labelled(TURNS, "B", True)):
        assert render_tree(build_renderer("hh", loss_on="all"), record).prompt_mask == ()


def test_an_earlier_response_ends_with_an_end_token_and_is_trained_on() -> None:
    renderer = build_renderer("hh", loss_on="assistant", max_length=200)
    tree = render_tree(renderer, Demonstration(TURNS, "B"))
    assert tree.prompt == (
        *encode("System: S\n\nHuman: Q\n\nAssistant: A"), EOS, *encode("\n\nHuman: R\n\nAssistant:")
    )  # fmt: skip
    start = len("System: S\n\nHuman: Q\n\nAssistant:")
    assert [i for i, is_trained in enumerate(tree.prompt_mask) if is_trained] == [start, start + 1, start + 2]
    batch = token_batch([tree], packed=True, pad_id=PAD)
    assert batch.input_ids[batch.loss_mask].tolist() == [*encode(" A"), EOS, *encode(" B"), EOS]


def test_dropping_every_record_raises_with_the_drop_reasons() -> None:
    with pytest.raises(DataError) as caught:
        build_renderer(max_length=9, max_prompt_length=1).trees([Demonstration("QQ", "B"), Demonstration("", "B")])
    assert "no record is left to train on at max_length=9, max_prompt_length=1" in str(caught.value)
    assert "{'prompt longer than 1 tokens': 1, 'the prompt has no tokens': 1}" in str(caught.value)
    assert "hint: raise data.max_length" in str(caught.value)
    with pytest.raises(DataError, match="no record is left"):
        build_renderer(max_prompt_length=1).prompts([Prompt("QQ")])
    with pytest.raises(DataError, match="no record is left"):
        build_renderer(max_length=3).trees([Preference("Q", "abc", "abd")])


def test_the_number_of_tokens_counts_a_shared_prompt_once() -> None:
    assert Tree((5, 6, 7), ((8,), (9, 10))).num_tokens == 6


def test_a_long_conversation_is_rendered_a_fixed_number_of_times_to_be_answered(monkeypatch):
    tokenizer = build_tokenizer(chat=CHAT)
    renderer = Renderer(tokenizer, template="chat", max_length=100_000)
    plain = tokenizer.apply_chat_template
    calls = []
    monkeypatch.setattr(tokenizer, "apply_chat_template", lambda *args, **kw: calls.append(0) or plain(*args, **kw))

    def count_renderings(num_exchanges):
        turns = [*TURNS[1:3] * num_exchanges, TURNS[3]]
        calls.clear()
        (ids,) = renderer.prompt_ids([turns])
        assert list(ids) == plain(turns, add_generation_prompt=True, return_dict=False)
        return len(calls)

    assert 0 < count_renderings(100) == count_renderings(1000)
