"""The counts that may be worse than in the last release, and why. Each release empties the list."""

RELEASE = "0.9.0"

REASONS: dict[tuple[str, str], str] = {}
"""The reason for each job and count, which are named as `make compare` prints them."""
