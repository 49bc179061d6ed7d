"""Samples random defects with the standard mutation operators: python -m tests.mutants.draw --number 30 --seed 0.

Lines are sampled uniformly from those in ops, algorithms, training and rollout where an operator applies, with at
most one defect per line. Annotations, defaults of settings, module constants, error messages and invariant checks
(assert, strict=True) are excluded.
"""

from __future__ import annotations

import argparse
import ast
import random
from collections.abc import Iterator

import yaml

from tests.mutants.defects import HERE, PACKAGE

LAYERS = ("ops", "algorithms", "training", "rollout")
OPERATORS = {
    ast.Add: "-", ast.Sub: "+", ast.Mult: "/", ast.Div: "*", ast.Lt: "<=", ast.LtE: "<", ast.Gt: ">=", ast.GtE: ">",
    ast.Eq: "!=", ast.NotEq: "==", ast.And: "or", ast.Or: "and",
}  # fmt: skip
EXCLUDED_NODES = (ast.AnnAssign, ast.Raise, ast.Assert, ast.JoinedStr, ast.arg)
Change = tuple[int, int, int, str]
"""The line number, the start and end columns, and the replacement text."""


def changes(tree: ast.Module, lines: list[str]) -> Iterator[Change]:
    def visit(node: ast.AST) -> Iterator[Change]:
        if not isinstance(node, EXCLUDED_NODES) and getattr(node, "arg", None) != "strict":
            yield from mutate_node(node, lines)
            for child in ast.iter_child_nodes(node):
                yield from visit(child)

    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef):
            for statement in node.body:
                yield from visit(statement)


def mutate_node(node: ast.AST, lines: list[str]) -> Iterator[Change]:
    match node:
        case ast.BinOp(left, operator, right) if type(operator) in OPERATORS:
            yield from _replace_operator(left, right, OPERATORS[type(operator)], lines)
        case ast.Compare(left, [operator], [right]) if type(operator) in OPERATORS:
            yield from _replace_operator(left, right, OPERATORS[type(operator)], lines)
        case ast.BoolOp(operator, [left, right, *_]):
            yield from _replace_operator(left, right, OPERATORS[type(operator)], lines)
        case ast.UnaryOp(ast.Not() | ast.USub(), operand) if operand.lineno == node.lineno:
            yield node.lineno, node.col_offset, operand.col_offset, ""
        case ast.Constant(bool(value)):
            yield node.lineno, node.col_offset, node.col_offset + len(str(value)), str(not value)
        case ast.Constant(int(value)):
            yield node.lineno, node.col_offset, node.col_offset + len(str(value)), str(value + 1)
        case _:
            return


def _replace_operator(left: ast.expr, right: ast.expr, operator: str, lines: list[str]) -> Iterator[Change]:
    """Yield a change that replaces the operator between two operands on the same line, keeping any parentheses."""
    if left.end_lineno != right.lineno or left.end_col_offset is None:
        return
    gap = lines[right.lineno - 1][left.end_col_offset : right.col_offset]
    old_operator = gap.strip(" ()")
    start = left.end_col_offset + gap.index(old_operator)
    yield right.lineno, start, start + len(old_operator), operator


def sample_defects(count: int, seed: int) -> list[dict[str, str]]:
    candidates: dict[tuple[str, int], list[dict[str, str]]] = {}
    for path in sorted(path for layer in LAYERS for path in (PACKAGE / layer).rglob("*.py")):
        text = path.read_text("utf-8")
        lines, name = text.splitlines(), str(path.relative_to(PACKAGE))
        for line, start, end, replacement in changes(ast.parse(text), lines):
            old = lines[line - 1]
            new, description = (
                old[:start] + replacement + old[end:],
                f"{old[start:end].strip()} -> {replacement or 'nothing'}",
            )
            if text.count(old) > 1:
                old, new = f"{lines[line - 2]}\n{old}", f"{lines[line - 2]}\n{new}"
            if old.isascii() and text.count(old) == 1 and is_valid_python(text.replace(old, new)):
                row = {"name": f"{name}, line {line}: {description}", "file": name, "old": old, "new": new}
                candidates.setdefault((name, line), []).append(row)
    generator = random.Random(seed)
    return [generator.choice(candidates[location]) for location in sorted(generator.sample(sorted(candidates), count))]


def is_valid_python(text: str) -> bool:
    try:
        ast.parse(text)
    except SyntaxError:
        return False
    return True


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--number", type=int, default=30)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    rows = sample_defects(args.number, args.seed)
    header = f"# Drawn by `python -m tests.mutants.draw --number {args.number} --seed {args.seed}`.\n"
    body = yaml.safe_dump(rows, sort_keys=False, width=10_000)
    (HERE / "drawn.yaml").write_text(header + body, "utf-8")
