import functools

import pytest

from fairlead.models import image_inputs
from tests.images.tiny import save_model


@pytest.fixture(scope="session")
def get_model(tmp_path_factory):
    return functools.cache(lambda family: save_model(family, tmp_path_factory.mktemp(family)))


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(image_inputs, "_FEATURES", image_inputs.FeatureCache())
    monkeypatch.chdir(tmp_path)
