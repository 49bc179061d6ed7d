"""A finished run with pairs to vote on, written without a model."""

from tests.results.report.run_directories import write_run

from fairlead.apps.voting.ballot import BallotFile, Pair, Response

OLD, NEW = "An old response.", "A new response."


def build_pairs(count, first=0, after=NEW):
    prompts = [f"Question {number}?" for number in range(first, first + count)]
    return [Pair(prompt, prompt, Response(OLD, True), Response(after, True)) for prompt in prompts]


def write_votable_run(folder, pairs):
    change = {"mean": 0.0, "low": -0.2, "high": 0.2, "n": 40}
    verdict = {"result": "no measurable change", "metric": "reward", "before": 0.5, "after": 0.5, "change": change}
    verdict["step"] = 10
    recipe = {"algorithm": "dpo", "model": {"path": "org/base"}}
    write_run(folder, recipe=recipe, summary={"status": "finished", "steps": 10, "verdict": verdict})
    (folder / "model").mkdir()
    (folder / "model/model.safetensors").write_bytes(b"weights")

    file = BallotFile(folder)
    if pairs:
        with file.edit() as ballot:
            ballot.replace_unvoted(pairs)
    return file


def find_position(pair, text):
    return [response.text for response in pair.shown].index(text)


def type_votes(file, *texts):
    """Return the input that chooses these texts in the next pairs."""
    pairs = file.read().remaining
    return "".join(f"{find_position(pair, text) + 1}\n" for pair, text in zip(pairs, texts, strict=False))
