"""Computing otherwise than is fastest here, for one test."""

from dataclasses import replace

from fairlead.ops import numerics


def compute_with(monkeypatch, **changes):
    chosen = replace(numerics.current(), **changes)
    monkeypatch.setattr(numerics, "_fastest", lambda: chosen)
