"""A large file is parsed once. It is parsed again if its content or the settings for reading it change."""

import pytest
from tests.end_to_end.rows import write_jsonl_rows
from tests.end_to_end.scripted_runs import MOSTLY_HELPS
from tests.scripted import save_scripted_model

import fairlead
from fairlead.data.storage import parsed
from fairlead.run.inputs import data as run_data
from fairlead.run.inputs.data import PythonInputs, load_splits
from fairlead.run.settings.resolve import resolve
from fairlead.types import Preference

PAIRS = [{"prompt": f"Question {n}?", "chosen": "Ja, schön.", "rejected": "No.", "topic": "a"} for n in range(60)]
TIE = {"prompt": "Same?", "chosen": "Yes.", "rejected": "Yes."}


@pytest.fixture(autouse=True)
def parsed_sources(monkeypatch):
    sources = []
    load_records = run_data.load_records

    def record(source, *arguments, **options):
        sources.append(source)
        return load_records(source, *arguments, **options)

    monkeypatch.setattr(run_data, "load_records", record)
    monkeypatch.setattr(parsed, "MIN_CACHED_BYTES", 0)
    return sources


@pytest.fixture
def file(tmp_path):
    return write_jsonl_rows(tmp_path / "pairs.jsonl", [*PAIRS, TIE])


def load(file, settings=()):
    settings = {"model.path": "a/b", "data.path": str(file), "data.cache": str(file.parent / "cache"), **dict(settings)}
    _, training, heldout, counts = load_splits(resolve("dpo", settings).recipe, Preference, PythonInputs())
    return list(training), list(heldout), repr(counts)


def test_the_second_reading_gives_the_same_records_and_counts_without_parsing(file, parsed_sources):
    assert load(file) == load(file) == load(file, {"data.cache": "none"})
    assert len(parsed_sources) == 2


@pytest.mark.parametrize(
    "settings",
    [{"data.limit": 40}, {"data.columns": {"chosen": "rejected", "rejected": "chosen"}}, {"data.weights": [2]}],
    ids=lambda settings: next(iter(settings)),
)
def test_other_settings_give_other_records(file, settings):
    assert load(file) != load(file, settings) == load(file, settings) == load(file, settings | {"data.cache": "none"})


def test_an_edit_that_keeps_the_size_is_noticed(file):
    load(file)
    file.write_bytes(file.read_bytes().replace(b"No.", b"Eh."))
    assert {pair.rejected for pair in load(file)[0]} == {"Eh."}


@pytest.mark.parametrize("pattern", ["*.records", "pieces/*.arrow"])
def test_a_damaged_cache_is_rebuilt(file, parsed_sources, pattern):
    expected = load(file)
    (stored,) = (file.parent / "cache").glob(pattern)
    stored.write_bytes(stored.read_bytes()[:-9])
    assert load(file) == load(file) == expected and len(parsed_sources) == 2


def test_a_cache_that_cannot_be_written_changes_nothing(file):
    assert load(file, {"data.cache": str(file / "cache")}) == load(file)


@pytest.mark.slow
def test_align_parses_its_file_once_for_the_plan_and_all_stages(file, parsed_sources, tmp_path):

    settings = {"run.directory": str(tmp_path), "data.cache": str(tmp_path / "cache"), "train.steps": 1, "sft": True}
    result = fairlead.align(
        settings, model=save_scripted_model(tmp_path / "base", MOSTLY_HELPS), data=file, method="ppo"
    )
    assert all((result.path / stage / "model").is_dir() for stage in ("sft", "reward", "ppo"))
    assert parsed_sources == [str(file)]
