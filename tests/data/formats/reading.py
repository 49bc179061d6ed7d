"""Reads rows as records."""

import json

import pytest

from fairlead.data.reading.records import load_records
from fairlead.types import Preference


@pytest.fixture
def read(tmp_path):
    def read_rows(rows, record=Preference, **options):
        path = tmp_path / "export.json"
        path.write_text(json.dumps(rows))
        return load_records(str(path), record, **options)

    return read_rows
