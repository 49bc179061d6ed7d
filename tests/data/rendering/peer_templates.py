"""Published chat templates and their special tokens."""

import re
from pathlib import Path

PEER = Path(__file__).parents[3] / "benchmarks" / "peers" / ".venv"
TEMPLATES = sorted(PEER.glob("lib/*/site-packages/trl/chat_templates/*.jinja"))
SPECIAL = re.compile(
    r"<\|[\w\"]+\|?>|<\w+\|>|<\uff5c[\w\u2581]+\uff5c>|\[/?[A-Z_]{4,}\]|<(?:start|end)_of_\w+>|</assistant>|</s>"
)
