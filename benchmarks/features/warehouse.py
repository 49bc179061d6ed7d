"""The environment of the `tools` benchmark. Fairlead and TRL both run this class."""

import random
import re

ITEMS = ("bolts", "nuts", "rivets", "screws", "nails", "hinges", "springs", "washers")


class Warehouse:
    """Each episode has a new random stock, so an answer without a call is right once in 90 times."""

    def reset(self, **row) -> str:
        self.stock, self.item = {item: random.randint(10, 99) for item in ITEMS}, random.choice(ITEMS)
        return f"How many {self.item} are in stock?"

    def count(self, item: str) -> int:
        """Count an item.

        Args:
            item: Its name.
        """
        return self.stock[item]


def is_correct(completions, environments, **_) -> list[float]:
    """Reward an answer whose only number is the right one."""
    pairs = zip(completions, environments, strict=True)
    return [
        float(re.findall(r"\d+", turns[-1].get("content") or "") == [str(each.stock[each.item])])
        for turns, each in pairs
    ]
