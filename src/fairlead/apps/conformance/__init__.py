"""Conformance tests that compare the real trainers with exact optima on tasks small enough to enumerate."""
