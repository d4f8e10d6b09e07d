"""Explains why a version is refused, and remembers recent refusals for `edgecache status`. This module does no I/O."""

from __future__ import annotations

from ....common.bounded_dict import BoundedDict
from ....protocol.commands import format_command
from ....protocol.function_encoders import function_version_of
from ....protocol.keys import ENCODER_VERSION_CHARS_MAX, FINGERPRINT_DIGITS_MIN, EncoderIdentity, without_fingerprint

# A program may run only now and then, and its owner looks at the node some time after it has failed.
REMEMBER_S = 3600.0
REFUSALS_MAX = 4
FILE_NAME_RULE = "Unrelated models need different file names or '?name=NAME'"


def spell(identity: EncoderIdentity) -> str:
    """Return the version text that selects `identity`: `VERSION~` followed by the start of its fingerprint."""
    return identity.version_with(FINGERPRINT_DIGITS_MIN)


def explain_refused_weights(refused: EncoderIdentity, accepted: str) -> tuple[str, str]:
    """Return why the fingerprint of `refused` is refused, and how to move on."""
    command = format_command("invalidate", refused.name, "--version", spell(refused))
    return (
        f"{refused.name}: the weights of {spell(refused)} have been invalidated, and {accepted} is current",
        f"Restart the node or program that uses them with the current weights. {FILE_NAME_RULE}. Undoing the "
        f"invalidation deletes the current entries, and may need --now. To undo it, run: {command}",
    )


def explain_refusal(name: str, version: str, current: str) -> tuple[str, str]:
    """Return why `version` of `name` is refused, and how to move on."""
    if len(version) <= ENCODER_VERSION_CHARS_MAX:
        version = function_version_of(EncoderIdentity.declared(name, version)) or version
    command = format_command("invalidate", name, "--version", without_fingerprint(version))
    return (
        f"{name}: requested version {version}, but {current} is current",
        f"An invalidation accepts only one version. If {version} is the older one, update the program or node that "
        f"uses it. If {version} is meant to replace {current}, run: {command}",
    )


class RefusalLog:
    """The last version of each encoder that a client could not store, for the most recently refused encoders."""

    def __init__(self) -> None:
        self._now = 0.0
        self._refused: BoundedDict[str, tuple[str, float]] = BoundedDict(REFUSALS_MAX)

    def record(self, name: str, version: str) -> None:
        self._refused.renew(name, (version, self._now))

    def advance(self, now: float) -> None:
        """Set the time, and forget the refusals that are older than `REMEMBER_S`."""
        self._now = now
        for name, (_, refused_at) in list(self._refused.items()):
            if now - refused_at >= REMEMBER_S:
                del self._refused[name]

    def versions(self) -> dict[str, str]:
        return {name: version for name, (version, _) in self._refused.items()}
