"""Every part of a row reaches the tokens exactly once, in its role and with its mask, or is named as left out."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

import pytest
from tests.data.chat_templates import build_byte_level_tokenizer
from tests.data.conservation.layouts import CONTAINERS, LAYOUTS, SCORES, Layout, write_rows
from tests.data.conservation.scenes import Scene, Turn, generate_scenes

from fairlead.data.batching.pack import token_batch
from fairlead.data.columns.wording import describe_columns
from fairlead.data.formats import FORMATS
from fairlead.data.reading.records import load_records, summarise_counts
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking

MARKER = re.compile(r"#\d+#")
KEEPS_TURNS = """{%- if tools %}<|im_start|>tools\n{{ tools | tojson }}<|im_end|>{% endif %}
{%- for m in messages %}{{ '<|im_start|>' + m.role + '\n' }}
{%- if m.reasoning_content and KEEPS %}{{ '<think>' + m.reasoning_content + '</think>' }}{% endif %}{{ m.content }}
{%- for call in m.tool_calls or [] %}{{ call.function | tojson }}{% endfor %}<|im_end|>
{%- endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""
REWRITES_TURNS = KEEPS_TURNS.replace("KEEPS", "loop.last")
"""Only the last turn has its reasoning, so the earlier ones need rows of their own."""
KEEPS_TURNS = KEEPS_TURNS.replace("KEEPS", "true")


class Sighting(NamedTuple):
    marker: str
    role: str
    has_loss: bool


@cache
def create_renderer(template: str) -> Renderer:
    return Renderer(build_byte_level_tokenizer(template), max_length=4096, loss_on="assistant")  # As in the SFT recipe.


def find_markers(renderer: Renderer, ids: list[int], mask: list[bool]) -> Iterator[Sighting]:
    pieces = renderer.tokenizer.batch_decode([[token] for token in ids])
    has_loss = [flag for piece, flag in zip(pieces, mask, strict=True) for _ in piece]
    text = "".join(pieces)
    for match in MARKER.finditer(text):
        role = text[: match.start()].rpartition("<|im_start|>")[2].partition("\n")[0]
        (flag,) = set(has_loss[match.start() : match.end()])
        yield Sighting(match[0], role, flag)


def read_sequences(renderer: Renderer, tree: Tree) -> list[list[Sighting]]:
    """Return the markers of each response after those of its prompt, from the tensors that a model would get."""
    batch = token_batch([tree], packed=True, pad_id=0)
    ids, mask, owners = (tensor[0].tolist() for tensor in (batch.input_ids, batch.loss_mask, batch.sequence_ids))
    sequences = []
    for sequence in range(batch.num_sequences):
        own = [position for position, owner in enumerate(owners) if owner in (-1, sequence)]
        sequences.append(list(find_markers(renderer, [ids[i] for i in own], [mask[i] for i in own])))
    return sequences


def expect_turns(turns: list[Turn], *, is_learned: bool) -> list[Sighting]:
    sightings = []
    for turn in turns:
        text = json.dumps([turn.get("reasoning_content"), turn["content"], turn.get("tool_calls")])
        has_loss = is_learned and turn["role"] == "assistant"
        sightings += [Sighting(marker, turn["role"], has_loss) for marker in MARKER.findall(text)]
    return sightings


def expect_sequence(scene: Scene, response: list[Turn], kind: type) -> list[Sighting]:
    tools = {"role": "tools", "content": json.dumps(scene.tools)}
    context = {"role": "user", "content": scene.context}
    prompt = expect_turns([tools, *scene.prompt, context], is_learned=kind is Demonstration)
    return prompt + expect_turns(response, is_learned=True)


def expect_records(scenes: list[Scene], kind: type) -> list[tuple[Any, list[list[Sighting]]]]:
    """Return the label, if there is one, and the sequences of each record. The good response comes first."""
    records: list[Any] = []
    for scene in scenes:
        good, bad, prompt = (expect_sequence(scene, turns, kind) for turns in (scene.good, scene.bad, []))
        records += {
            Demonstration: [(None, [good])],
            Preference: [(None, [good, bad])],
            Ranking: [(None, [good, bad])],
            Labelled: [(True, [good]), (False, [bad])],
            Prompt: [(None, [prompt])],
        }[kind]
    return records


def load(source: Any, layout: Layout, kind: type) -> tuple[list[Any], Any]:
    min_score = {Demonstration: "best", Labelled: 3.0}.get(kind) if layout.kinds == SCORES else None
    return load_records(source, kind, min_score=min_score, **layout.options)


def generate(name: str) -> tuple[Layout, list[Scene]]:
    layout = LAYOUTS[name]
    return layout, generate_scenes(list(LAYOUTS).index(name), layout.shapes, layout.parts)


@pytest.mark.parametrize(("name", "kind"), [(name, kind) for name in LAYOUTS for kind in LAYOUTS[name].kinds])
def test_each_part_reaches_the_tokens_once_with_its_role_and_mask(name: str, kind: type) -> None:
    layout, scenes = generate(name)
    renderer = create_renderer(KEEPS_TURNS)

    records, counts = load(write_rows(layout, scenes), layout, kind)

    if kind is Prompt:
        rows = dict.fromkeys(renderer.prompt_ids(records))  # Each thumb is a row, so a prompt can occur twice.
        found = [(None, [list(find_markers(renderer, list(ids), [False] * len(ids)))]) for ids in rows]
    else:
        trees, kept, _ = renderer.trees(records)
        labels = [getattr(records[index], "label", None) for index in kept]
        found = [(label, read_sequences(renderer, tree)) for label, tree in zip(labels, trees, strict=True)]
    assert sorted(found) == sorted(expect_records(scenes, kind))

    if kind is Demonstration and len(layout.kinds) > 2:
        reasons = "using the (chosen|best) response|labelled as bad|has a higher score|has no thumb up"
        assert re.search(reasons, summarise_counts(counts, kind))


@pytest.mark.parametrize("name", LAYOUTS)
def test_every_container_gives_the_same_records(name: str, tmp_path) -> None:
    layout, scenes = generate(name)
    rows = write_rows(layout, scenes)
    expected, _ = load(rows, layout, layout.kinds[0])

    for file, save in CONTAINERS.items():
        save(rows, tmp_path / file)
        records, _ = load(str(tmp_path / file), layout, layout.kinds[0])
        if layout.kinds[0] is Prompt:  # A table cannot tell an empty column for the reward from a missing one.
            assert [(each.prompt, each.tools) for each in records] == [(each.prompt, each.tools) for each in expected]
        else:
            assert sorted(records, key=repr) == sorted(expected, key=repr), file


@pytest.mark.parametrize("kind", [Preference, Ranking, Labelled, Demonstration])
def test_each_assistant_turn_has_a_loss_once_if_the_template_rewrites_turns(kind: type) -> None:
    layout, scenes = generate("pair of messages")
    renderer = create_renderer(REWRITES_TURNS)

    trees, _, _ = renderer.trees(load(write_rows(layout, scenes), layout, kind)[0])

    found = [each for tree in trees for sequence in read_sequences(renderer, tree) for each in sequence]
    expected = [each for _, sequences in expect_records(scenes, kind) for sequence in sequences for each in sequence]
    assert Counter(each.marker for each in found if each.has_loss) == Counter(
        each.marker for each in expected if each.has_loss
    )
    assert {each.marker for each in found} == {each.marker for each in expected}


@pytest.mark.parametrize("name", ["pair of texts", "list of scores", "thumbs", "ratings", "bedrock", "vertex"])
def test_a_column_that_reaches_no_token_is_named(name: str) -> None:
    layout, scenes = generate(name)
    rows = [row | {"remark": f"#{index}#"} for index, row in enumerate(write_rows(layout, scenes))]

    _, counts = load(rows, layout, layout.kinds[0])

    assert re.search(r"not used: .*remark", describe_columns(counts.columns))


def test_the_layouts_cover_every_format_that_has_a_prompt() -> None:
    rows = [(layout, write_rows(layout, scenes)) for layout, scenes in map(generate, LAYOUTS)]
    notes = {note for layout, own in rows for note in load(own, layout, layout.kinds[0])[1].notes}

    unread = {name for name in FORMATS if f"read as {name}" not in notes}

    # The rows of HelpSteer are joined into a ranking before they are read.
    assert unread == {"text", "text-pair", "sentiment", "rated"}
