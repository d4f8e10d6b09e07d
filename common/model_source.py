"""What a node can tell about a model without loading it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class ModelSource:
    """Describes where an encoder's weights come from. The defaults mean that nothing is known, as for `module:`."""

    name: str | None = None
    """The name that follows from the spec."""
    version: str | None = None
    """The version without a fingerprint, which is "local" or a Hub commit."""
    may_name_itself: bool = True
    """Whether the loaded model may have another name and version."""
    is_defined_by_hub: bool = False
    """Whether the members' copy is the same model: the spec has a commit, or has no revision and no download."""
    snapshot: str = ""
    """The state of the files that were loaded, or an empty string if it is uncertain."""
    is_unchanged: bool = False
    """Whether the files are certainly as in the snapshot that `compare` received."""

    def compare(self, snapshot: str) -> None:
        """Set `is_unchanged`, given the `snapshot` of an earlier load."""
        self.is_unchanged = bool(snapshot) and snapshot == self.snapshot
