"""The troubleshooting page quotes messages that exist in the source."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]


def test_quoted_messages_exist():
    packages = ("cli", "client", "common", "encoder", "integrations", "node", "protocol")
    source = "".join(file.read_text() for package in packages for file in (ROOT / package).rglob("*.py"))
    quoted = re.findall(r'"([^"]+)"', (ROOT / "docs/troubleshooting.md").read_text())
    assert quoted
    assert [message for message in quoted if " ".join(message.split()) not in source] == []
