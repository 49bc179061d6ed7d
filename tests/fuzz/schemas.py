"""JSON schemas that are small, but end or stall llguidance's compiler."""


def ask_for_schema(schema):
    return {"response_format": {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}}


def chain_references(length, wrap=lambda reference: {"properties": {"next": reference}, "required": ["next"]}):
    steps = {f"s{n}": wrap({"$ref": f"#/$defs/s{n + 1}"}) for n in range(length)}
    return {"$defs": steps | {f"s{length}": {"type": "object"}}, "$ref": "#/$defs/s0"}


def nest(schema, depth=20):
    return nest({"type": "array", "items": schema}, depth - 1) if depth else schema


HOSTILE = {
    "chain": chain_references(3000),
    "aliases": chain_references(10_000, lambda reference: reference),
    "nested chain": chain_references(300, nest),
    "doubling": chain_references(
        40, lambda reference: {"properties": dict.fromkeys("ab", reference | {"type": "object"})}
    ),
    "patterns": {"type": "object", "patternProperties": {f"^a{n}$": {"type": "null"} for n in range(10_000)}},
    "repetition": {"type": "string", "pattern": "^((a{1000}){1000}){1000}$"},
}
