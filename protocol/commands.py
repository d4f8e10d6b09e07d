"""Spells the commands that nodes and clients suggest as remedies."""

from __future__ import annotations

import shlex


def format_command(subcommand: str, encoder: str, *arguments: str) -> str:
    """Return an `edgecache` command for `encoder` that can be pasted into a shell."""
    words = ["edgecache", subcommand, "--encoder", encoder, *arguments]
    return " ".join(map(_quote, words))


def _quote(word: str) -> str:
    """Quote `word` if necessary. The `~` before a fingerprint needs no quotes, although `shlex` would add them."""
    version, _, fingerprint = word.partition("~")
    return word if version.isalnum() and fingerprint.isalnum() else shlex.quote(word)
