"""The counts that may be worse than in the last release, and why. Each release empties the list."""

RELEASE = "0.8.0"

REASONS: dict[tuple[str, str], str] = {
    ("large-puts", "MB written: bucket"): "0.8.0 never uploaded the puts of 10 MB",
    ("large-puts", "bucket requests"): "0.8.0 never uploaded the puts of 10 MB",
}
"""The reason for each job and count, which are named as `make compare` prints them."""
