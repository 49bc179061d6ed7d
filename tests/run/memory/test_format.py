import pytest

from fairlead.run.memory.show import format_bytes


@pytest.mark.parametrize(
    ("size", "text"), [(999, "999 B"), (999_400_000, "999 MB"), (999_600_000, "1 GB"), (999_900_000_000, "1,000 GB")]
)
def test_a_size_just_below_a_unit_is_rounded_to_that_unit(size, text):
    assert format_bytes(size) == text
