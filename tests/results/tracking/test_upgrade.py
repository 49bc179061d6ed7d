"""Conversions that the stored runs in `tests/released` do not all exercise."""

import pytest

from fairlead.results.tracking.upgrade import upgrade_summary


@pytest.mark.parametrize(
    ("stored", "status"),
    [
        ({"is_damage": True}, "damage"),
        ({"is_damage": False, "is_suspected": True}, "unconfirmed"),
        ({"is_damage": False}, "none"),
        ({"is_damage": False, "status": "taught"}, "specialised"),
        ({"status": "offset"}, "warning"),
        ({"status": "warning"}, "warning"),
    ],
)
def test_a_stored_finding_gets_the_status_with_the_same_effect(stored, status):
    summary = upgrade_summary({"verdict": {"responses": {"findings": [stored]}}})
    assert summary["verdict"]["responses"]["findings"] == [stored | {"status": status}]
