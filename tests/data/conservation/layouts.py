"""Writes a scene as the rows of each supported layout, and those rows into each kind of file."""

from __future__ import annotations

import csv
import html
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
from tests.data.conservation.scenes import ONE_QUESTION, PARTS, SHAPES, SINGLE_TURNS, Scene, Turn

from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking

Row = dict[str, Any]
PAIRS = (Preference, Ranking, Labelled, Demonstration, Prompt)
LISTS = (Ranking, Preference, Demonstration, Prompt)
THUMBS = (Labelled, Preference, Demonstration, Prompt)
SCORES = (Preference, Ranking, Labelled, Demonstration)
EXAMPLES = (Demonstration, Prompt)
TEXTS = ("text",) * 3


@dataclass(frozen=True)
class Layout:
    kinds: tuple[type, ...]
    """The records that it can be read as."""
    write: Callable[[Scene], Row | list[Row]]
    shapes: tuple[str, ...] = SHAPES
    parts: tuple[str, ...] = PARTS
    options: dict[str, Any] = field(default_factory=dict)


def columns(scene: Scene, *names: str) -> Row:
    """Return the parts of the prompt that are not in its messages. By default, these are all but the question."""
    pairs = [[scene.history[0]["content"], scene.history[1]["content"]]] if scene.history else []
    values = {"system": scene.system, "history": pairs, "context": scene.context, "tools": scene.tools}
    return {name: values[name] or None for name in names or values}


def beside(scene: Scene) -> Row:
    return columns(scene, "context", "tools")


def short(turns: list[Turn]) -> Any:
    """Write a response as briefly as possible: as text, as one message, or as a list."""
    return turns if len(turns) > 1 else turns[0]["content"] if len(turns[0]) == 2 else turns[0]


def each_side(write: Callable[[Scene, list[Turn], bool], Row]) -> Callable[[Scene], list[Row]]:
    return lambda scene: scene.shuffle(write(scene, scene.good, True), write(scene, scene.bad, False))


def write_transcript(scene: Scene, response: list[Turn]) -> str:
    turns = [*scene.history, scene.question_turn, *response]
    return "".join(f"\n\n{'Human' if turn['role'] == 'user' else 'Assistant'}: {turn['content']}" for turn in turns)


def write_sharegpt(turns: list[Turn]) -> list[Row]:
    speakers = {"user": "human", "assistant": "gpt", "tool": "observation"}
    return [
        {"from": "function_call", "value": json.dumps(turn["tool_calls"][0]["function"])}
        if "tool_calls" in turn
        else {"from": speakers[turn["role"]], "value": turn["content"]}
        for turn in turns
    ]


def write_swift(turns: list[Turn]) -> list[Row]:
    messages = []
    for turn in turns:
        role = "tool_response" if turn["role"] == "tool" else turn["role"]
        messages += [{"role": role, "content": turn["content"]}] if turn["content"] else []
        messages += [{"role": "tool_call", "content": json.dumps(c["function"])} for c in turn.get("tool_calls", ())]
    return messages


def write_bedrock_turn(turn: Turn) -> Row:
    if turn["role"] == "tool":
        return {"role": "user", "content": [{"toolResult": {"toolUseId": "t", "content": [{"text": turn["content"]}]}}]}
    blocks: list[Row] = [{"text": turn["content"]}] if turn["content"] else []
    if "reasoning_content" in turn:
        blocks.insert(0, {"reasoningContent": {"reasoningText": {"text": turn["reasoning_content"]}}})
    for call in turn.get("tool_calls", ()):
        blocks.append({"toolUse": {"toolUseId": "t", "name": "track", "input": call["function"]["arguments"]}})
    return {"role": turn["role"], "content": blocks}


def write_bedrock(scene: Scene, last: list[Row]) -> Row:
    specs = [{"toolSpec": tool["function"] | {"inputSchema": {"json": {"type": "object"}}}} for tool in scene.tools]
    return {
        "schemaVersion": "bedrock-conversation-2024",
        "system": [{"text": scene.system}] if scene.system else None,
        "toolConfig": {"tools": specs} if specs else None,
        "messages": [*map(write_bedrock_turn, [*scene.history, scene.question_turn]), *last],
    }


def write_candidates(scene: Scene) -> Row:
    good, bad = ({"content": write_bedrock_turn(side[0])["content"]} for side in (scene.good, scene.bad))
    candidates = scene.shuffle(good | {"preferenceLabel": "preferred"}, bad | {"preferenceLabel": "non-preferred"})
    return write_bedrock(scene, [{"role": "assistant", "candidates": candidates}])


def write_vertex_turn(turn: Turn) -> Row:
    if turn["role"] == "tool":
        return {"parts": [{"functionResponse": {"name": "track", "response": {"output": turn["content"]}}}]}
    parts: list[Row] = [{"text": turn["content"]}] if turn["content"] else []
    if "reasoning_content" in turn:
        parts.insert(0, {"text": turn["reasoning_content"], "thought": True})
    parts += [
        {"functionCall": {"name": "track", "args": c["function"]["arguments"]}} for c in turn.get("tool_calls", ())
    ]
    return {"role": "model" if turn["role"] == "assistant" else "user", "parts": parts}


def write_vertex(scene: Scene, response: list[Turn], instruction: str = "systemInstruction") -> Row:
    return {
        instruction: {"parts": [{"text": scene.system}]} if scene.system else None,
        "tools": [{"functionDeclarations": [tool["function"] for tool in scene.tools]}] if scene.tools else None,
        "contents": list(map(write_vertex_turn, [*scene.history, scene.question_turn, *response])),
    }


def write_completions(scene: Scene) -> Row:
    good, bad = ({"completion": write_vertex_turn(side[0])} for side in (scene.good, scene.bad))
    completions = scene.shuffle(good | {"score": 1}, bad | {"score": 0})
    return write_vertex(scene, [], "system_instruction") | {"completions": completions}


def write_html(turns: list[Turn]) -> str:
    """Write a response as Open WebUI stores it: one message with a block for its reasoning and for each call."""
    blocks = []
    for turn, following in zip(turns, [*turns[1:], {}], strict=True):
        if reasoning := turn.get("reasoning_content"):
            quoted = "\n".join(f"> {line}" for line in reasoning.splitlines())
            blocks.append(f'<details type="reasoning" done="true">\n<summary>Thought</summary>\n{quoted}\n</details>')
        blocks += [turn["content"]] if turn["role"] == "assistant" else []
        for call in turn.get("tool_calls", ()):
            arguments, result = (
                html.escape(json.dumps(x)) for x in (call["function"]["arguments"], following["content"])
            )
            attributes = f'done="true" id="t" name="track" arguments="{arguments}" result="{result}"'
            blocks.append(f'<details type="tool_calls" {attributes}>\n<summary>Tool Executed</summary>\n</details>')
    return "\n".join(blocks)


def write_chat(scene: Scene) -> Row:
    turns = [*scene.history, scene.question_turn]
    messages = {f"m{i}": turn | {"id": f"m{i}", "parentId": f"m{i - 1}" if i else None} for i, turn in enumerate(turns)}
    for key, rating, side in scene.shuffle(("good", 1, scene.good), ("bad", -1, scene.bad)):
        place = {"id": key, "parentId": f"m{len(turns) - 1}"}
        messages[key] = place | {"role": "assistant", "content": write_html(side), "annotation": {"rating": rating}}
    history = {"currentId": "good", "messages": messages}
    return {"id": "c", "title": "Where the parcel is", "chat": {"params": {"system": scene.system}, "history": history}}


def write_feedback(scene: Scene, _: list[Turn], is_good: bool) -> Row:
    meta = {"message_id": "good" if is_good else "bad"}
    data = {"rating": 1 if is_good else -1, "model_id": "m"}
    return {"type": "rating", "data": data, "meta": meta, "snapshot": {"chat": write_chat(scene)}}


def write_ranker(scene: Scene) -> Row:
    good, bad = ({"id": key, "body": side[0]["content"]} for key, side in (("g", scene.good), ("b", scene.bad)))
    result = {"from_name": "rank", "type": "ranker", "value": {"ranker": {"rank": ["g", "b"]}}}
    return {
        "data": {"prompt": scene.question, "items": scene.shuffle(good, bad)},
        "annotations": [{"result": [result]}],
    }


def write_arena_table(scene: Scene) -> Row:
    first, second = scene.shuffle(scene.good, scene.bad)
    texts = {"prompt": scene.question, "response_a": first[0]["content"], "response_b": second[0]["content"]}
    flags = {
        "winner_model_a": int(scene.is_good_first),
        "winner_model_b": int(not scene.is_good_first),
        "winner_tie": 0,
    }
    return {name: json.dumps([text]) for name, text in texts.items()} | flags


def write_list(name: str, good: Any, bad: Any) -> Callable[[Scene], Row]:
    return lambda s: columns(s) | {
        "prompt": s.question, "responses": s.shuffle(short(s.good), short(s.bad)), name: s.shuffle(good, bad)
    }  # fmt: skip


def write_sides(scene: Scene, first: str, second: str, prefix: list[Turn]) -> Row:
    return dict(zip((first, second), scene.shuffle([*prefix, *scene.good], [*prefix, *scene.bad]), strict=True))


NO_CONTEXT = ("system", "history", "tools")
CHATS = {"shapes": ("text", "reasoning", "result", "two calls"), "parts": ("system", "history")}
# fmt: off
LAYOUTS = {
    "pair of texts": Layout(PAIRS, lambda s: columns(s) | {
        "prompt": s.question, "chosen": short(s.good), "rejected": short(s.bad)}),
    "pair of messages": Layout(PAIRS, lambda s: columns(s) | {
        "prompt": [s.question_turn], "chosen": s.good, "rejected": s.bad}),
    "pair that repeats the question": Layout(PAIRS, lambda s: columns(s) | {
        "prompt": s.question, "chosen": [s.question_turn, *s.good], "rejected": [s.question_turn, *s.bad]}),
    "pair that repeats only the end of the prompt": Layout(PAIRS, lambda s: beside(s) | {
        "prompt": s.prompt, "chosen": [s.question_turn, *s.good], "rejected": [s.question_turn, *s.bad]}),
    "pair that repeats all columns": Layout(PAIRS, lambda s: columns(s) | {
        "prompt": s.question, "chosen": [*s.prompt, *s.good], "rejected": [*s.prompt, *s.bad]}),
    "alpaca pair": Layout(PAIRS, lambda s: columns(s, *NO_CONTEXT) | {
        "instruction": s.question, "input": s.context, "chosen": short(s.good), "rejected": short(s.bad)}),
    "conversation and pair": Layout(PAIRS, lambda s: beside(s) | {
        "messages": s.prompt, "chosen": short(s.good), "rejected": short(s.bad)}),
    "two conversations": Layout(PAIRS, lambda s: beside(s) | {
        "chosen": [*s.prompt, *s.good], "rejected": [*s.prompt, *s.bad]}),
    "two objects with messages": Layout(PAIRS, lambda s: columns(s, "context") | {
        side: {"system": s.system, "tools": s.tools, "messages": [*s.history, s.question_turn, *turns]}
        for side, turns in (("chosen", s.good), ("rejected", s.bad))}),
    "two transcripts": Layout(PAIRS, lambda s: columns(s, "system", "context", "tools") | {
        "chosen": write_transcript(s, s.good), "rejected": write_transcript(s, s.bad)}, TEXTS),
    "stack exchange": Layout(PAIRS, lambda s: columns(s) | {
        "question": s.question, "response_j": short(s.good), "response_k": short(s.bad)}),
    "rejected messages": Layout(PAIRS, lambda s: beside(s) | {
        "messages": [*s.prompt, *s.good], "rejected_messages": [*s.prompt, *s.bad]}),
    "rejected response": Layout(PAIRS, lambda s: beside(s) | {
        "messages": write_swift([*s.prompt, *s.good]), "rejected_response": write_swift(s.bad)},
        ("text", "call", "text and call", "result")),
    "openai": Layout(PAIRS, lambda s: {
        "input": {"messages": s.prompt, "tools": s.tools}, "preferred_output": s.good, "non_preferred_output": s.bad},
        parts=NO_CONTEXT),
    "alpaca eval": Layout(PAIRS, lambda s: columns(s) | write_sides(s, "output_1", "output_2", []) | {
        "instruction": s.question, "preference": 1 if s.is_good_first else 2}),
    "verdict": Layout(PAIRS, lambda s: columns(s) | write_sides(s, "response_a", "response_b", []) | {
        "question": [s.question_turn], "winner": "A" if s.is_good_first else "B"}),
    "arena conversations": Layout(PAIRS, lambda s: beside(s) | write_sides(
        s, "conversation_a", "conversation_b", s.prompt) | {"winner": "model_a" if s.is_good_first else "model_b"}),
    "arena table": Layout(PAIRS, lambda s: columns(s) | write_arena_table(s), TEXTS),
    "own column names": Layout(PAIRS, lambda s: columns(s, "tools") | {
        "Anfrage": s.prompt, "Akte": s.context, "gut": s.good, "schlecht": s.bad},
        options={"columns": {"prompt": "Anfrage", "context": "Akte", "chosen": "gut", "rejected": "schlecht"}}),
    "bedrock candidates": Layout(PAIRS, write_candidates, SINGLE_TURNS, NO_CONTEXT),
    "vertex completions": Layout(PAIRS, write_completions, SINGLE_TURNS, NO_CONTEXT),

    "list of scores": Layout(LISTS, write_list("scores", 0.5, -2)),
    "list named score": Layout(LISTS, write_list("score", 5, 1)),
    "list named rank": Layout(LISTS, write_list("rank", 1, 2)),
    "list of labels": Layout(LISTS, write_list("labels", "good", "bad")),
    "list of votes": Layout(LISTS, write_list("votes", 7, 2), options={"columns": {"scores": "votes"}}),
    "entries with a reward": Layout(LISTS, lambda s: columns(s) | {"prompt": s.question, "responses": s.shuffle(
        {"response": short(s.good), "reward": 1.5}, {"response": short(s.bad), "reward": 0.5})}),
    "nemo": Layout(LISTS, lambda s: columns(s, "tools") | {"context": s.prompt, "completions": s.shuffle(
        {"rank": 0, "completion": s.good}, {"rank": 1, "completion": s.bad})}, parts=NO_CONTEXT),
    "label studio ranker": Layout(LISTS, write_ranker, TEXTS, ()),

    "thumbs": Layout(THUMBS, each_side(lambda s, turns, is_good: columns(s) | {
        "prompt": [s.question_turn], "completion": turns, "label": is_good})),
    "conversations with thumbs": Layout(THUMBS, each_side(lambda s, turns, is_good: beside(s) | {
        "messages": [*s.prompt, *turns], "label": is_good}), ONE_QUESTION),
    "open webui chats": Layout(THUMBS[:3], write_chat, **CHATS),
    "open webui feedback": Layout(THUMBS[:3], each_side(write_feedback), **CHATS),
    "ratings": Layout(SCORES, each_side(lambda s, turns, is_good: columns(s) | {
        "question": s.question, "response": short(turns), "reward": 5 if is_good else 1})),
    "rated conversations": Layout(SCORES, each_side(lambda s, turns, is_good: columns(s) | {
        "messages": [s.question_turn, *turns], "score": 5 if is_good else 1}), ONE_QUESTION),

    "graded solutions": Layout((Labelled, Demonstration), lambda s: columns(s) | {
        "question": s.question, "large": {"solution": short(s.good), "is_correct": True},
        "small": {"solution": short(s.bad), "is_correct": False}}, TEXTS),
    "attributes": Layout((Ranking,), lambda s: columns(s) | {"prompt": s.question, "responses": s.shuffle(
        short(s.good), short(s.bad)), "attributes": {"clear": s.shuffle(4, 1)}}),
    "helpsteer": Layout((Preference,), each_side(lambda s, turns, is_good: columns(s) | {
        "prompt": s.question, "response": short(turns), "helpfulness": 4 * is_good, "coherence": 3})),

    "prompt and response": Layout(EXAMPLES, lambda s: columns(s) | {"prompt": [s.question_turn], "completion": s.good}),
    "question and answer": Layout(EXAMPLES, lambda s: columns(s) | {"question": s.question, "answer": short(s.good)}),
    "input and output": Layout(EXAMPLES, lambda s: beside(s) | {"input": s.prompt, "output": short(s.good)}),
    "alpaca": Layout(EXAMPLES, lambda s: columns(s, *NO_CONTEXT) | {
        "instruction": s.question, "input": s.context, "output": short(s.good)}),
    "seed tasks": Layout(EXAMPLES, lambda s: columns(s, *NO_CONTEXT) | {
        "instruction": s.question, "instances": [{"input": s.context, "output": short(s.good)}]}, TEXTS),
    "transcript": Layout(EXAMPLES, lambda s: columns(s, "system", "context", "tools") | {
        "text": write_transcript(s, s.good)}, TEXTS),
    "messages": Layout(EXAMPLES[:1], lambda s: columns(s, *NO_CONTEXT) | {
        "messages": [s.question_turn, *s.good]}, parts=NO_CONTEXT),
    "sharegpt": Layout(EXAMPLES, lambda s: columns(s, "system", "context", "tools") | {
        "conversations": write_sharegpt([*s.history, s.question_turn, *s.good])}, ("text", "call")),
    "bedrock": Layout(EXAMPLES[:1], lambda s: write_bedrock(s, list(map(write_bedrock_turn, s.good))),
        parts=NO_CONTEXT),
    "vertex": Layout(EXAMPLES[:1], lambda s: write_vertex(s, s.good), parts=NO_CONTEXT),
    "prompts": Layout((Prompt,), lambda s: columns(s) | {"prompt": [s.question_turn]}, TEXTS),
    "mt-bench": Layout((Prompt,), lambda s: columns(s) | {"turns": [s.question]}, TEXTS),
}
# fmt: on


def write_rows(layout: Layout, scenes: list[Scene]) -> list[Row]:
    written = map(layout.write, scenes)
    return [row for rows in written for row in (rows if isinstance(rows, list) else [rows])]


def to_table(rows: list[Row], encode: Callable[[Any], str]) -> list[list[Any]]:
    """Return a header and the rows, whose lists and objects are written as text."""
    cells = [[encode(value) if isinstance(value, list | dict) else value for value in row.values()] for row in rows]
    return [list(rows[0]), *cells]


def save_csv(rows: list[Row], path: Path, encode: Callable[[Any], str]) -> None:
    with path.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows(to_table(rows, encode))


def save_workbook(rows: list[Row], path: Path) -> None:
    workbook = openpyxl.Workbook()
    for cells in to_table(rows, json.dumps):
        workbook.worksheets[0].append(cells)
    workbook.save(path)


def save_parquet(rows: list[Row], path: Path) -> None:
    """A column whose values have no common type is stored as text."""
    arrays = {}
    for name, *texts in zip(*to_table(rows, json.dumps), strict=True):
        values = [row[name] for row in rows]
        try:
            arrays[name] = pa.array(values if len({type(each) for each in values} - {type(None)}) < 2 else texts)
        except (pa.ArrowInvalid, pa.ArrowTypeError):
            arrays[name] = pa.array(texts)
    pq.write_table(pa.table(arrays), path)


CONTAINERS: dict[str, Callable[[list[Row], Path], Any]] = {
    "lines.jsonl": lambda rows, path: path.write_text("".join(f"{json.dumps(row)}\n" for row in rows)),
    "array.json": lambda rows, path: path.write_text(json.dumps(rows, indent=1)),
    "json-cells.csv": lambda rows, path: save_csv(rows, path, json.dumps),
    "python-cells.csv": lambda rows, path: save_csv(rows, path, repr),
    "workbook.xlsx": save_workbook,
    "table.parquet": save_parquet,
}
