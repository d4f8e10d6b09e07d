"""The health model: turns the state of each component into issues that have a cause and a remedy.

`/readyz`, the metrics, the dashboard, `edgecache status` and `edgecache doctor` all show these issues.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Collection, Mapping, Sequence

from ...protocol.labels import FILE_SHARE
from ...protocol.messages import LOSS_REPORT_S
from ...protocol.monitoring import DISK_OPENING, LOAD_FAILED, TEXT_CHARS_MAX, Issue
from ...protocol.phases import Phase
from ..peers.inconclusive import list_names
from ..peers.reachability import SWITCHED_OFF_REMEDY

# One crash may be caused by its image, and the worker restarts.
ENCODE_FAILURES_MIN = 3
# Refusals are an issue once they have gone on for longer than a burst, and until there has been none for a while.
REFUSING_MIN_S, REFUSING_GAP_S = 2.0, 30.0
# The state of a download changes with each megabyte, and a command gives up after 90 s.
DOWNLOAD_STALL_S = 60.0
ENCODER_STALL_S = 30.0
# A healthy writer makes progress several times a second, but an SD card can pause for a few seconds.
DISK_STALL_S = 30.0
DISK_DROPS_MIN = 8
OTHER_KEY_TTL_S = 60.0  # A neighbor is dialed, or dials, about every 30 s.
LISTED_MEMBERS_MAX = 5
SPEC_CHARS_MAX = 200

_DOWNLOAD_REFUSED = re.compile(r"downloading, (.+), retrying in \d+ s")
_DOWNLOAD_PROGRESS = re.compile(r"downloading, (\d+) of \d+ MB")


class EncoderHealth:
    """Detects an encoder that cannot load, that stalls, that fails on every image or that is overloaded."""

    def __init__(self, spec: str = "") -> None:
        """`spec` names a secondary encoder in its issues."""
        self._subject = f"The encoder {spec[:SPEC_CHARS_MAX]}".rstrip()
        self._load_error: str | None = None
        self._download_error = ""
        self._downloaded_mb = 0
        self._encode_error = ""
        self._failures = 0
        self._phase: Phase | None = None
        self._state = ""
        self._state_since = self._state_s = 0.0
        self._unready_at = -math.inf
        self._stalled_s = 0.0
        self._refusal = ""
        self._refusing_since = self._refused_at = -math.inf

    def record_state(self, phase: Phase, state: str, now: float = 0.0) -> None:
        """Record the worker's state. A failure lasts through the attempts to reload, so that alerts do not flap."""
        self._phase = phase
        if state != self._state:
            self._state, self._state_since = state, now
        self._state_s = now - self._state_since
        if now - self._refused_at > REFUSING_GAP_S:
            self._refusal = ""
        if phase is Phase.FAILED:
            self._load_error = state.removeprefix("failed: ")
        elif phase in (Phase.READY, Phase.UNLOADED):
            self._load_error, self._download_error = None, ""
        elif refused := _DOWNLOAD_REFUSED.fullmatch(state):
            self._download_error = refused[1]
        elif (progress := _DOWNLOAD_PROGRESS.fullmatch(state)) and int(progress[1]) != self._downloaded_mb:
            self._downloaded_mb, self._download_error = int(progress[1]), ""

    def record_stall(self, stalled_s: float, now: float) -> None:
        """Record how long images have waited without any result. The time spent loading the model does not count."""
        if self._phase is not Phase.READY:
            self._unready_at = now
        self._stalled_s = min(stalled_s, now - self._unready_at)

    def record_failure(self, error: str) -> None:
        self._failures += 1
        self._encode_error = error

    def record_success(self) -> None:
        self._failures = 0

    def record_refusal(self, reason: str, now: float) -> None:
        if now - self._refused_at > REFUSING_GAP_S:
            self._refusing_since = now
        self._refusal, self._refused_at = reason, now

    def check(self) -> Issue | None:
        if self._load_error is not None:
            remedy = (
                "Fix the model or --encoder, then restart the node. Only downloads are retried. Cached features are "
                "still served, but if the model's files have changed, a request must name their fingerprint."
            )
            return make_issue("encoder", f"{self._subject} has failed", self._load_error, remedy, LOAD_FAILED)
        if self._download_error:
            remedy = "The node retries by itself. If this lasts, check HF_ENDPOINT, HF_TOKEN and the proxy."
            return make_issue("encoder", f"{self._subject} cannot be downloaded", self._download_error, remedy)
        if self._phase is Phase.DOWNLOADING and self._state_s >= DOWNLOAD_STALL_S:
            remedy = "Check the uplink, the proxy and HF_ENDPOINT. The node resumes the download by itself."
            cause = f"{self._state}, with no progress for {self._state_s:.0f} s"
            return make_issue("encoder", f"{self._subject} has stopped downloading", cause, remedy)
        if self._stalled_s >= ENCODER_STALL_S:
            remedy = "Check the device's load and free memory. The node restarts a model that stays unresponsive."
            cause = f"it has returned no result for {self._stalled_s:.0f} s"
            return make_issue("encoder", f"{self._subject} has stalled", cause, remedy)
        if self._failures >= ENCODE_FAILURES_MIN:
            remedy = "Check the node's log, and the device's load and free memory. Cached features are still served."
            return make_issue("encoder", f"{self._subject} fails on every image", self._encode_error, remedy)
        if self._refusal and self._refused_at - self._refusing_since >= REFUSING_MIN_S:
            remedy = "Send fewer images, for example with a lower --fps, or start more members with the same --encoder."
            return make_issue("encoder", f"{self._subject} is overloaded", self._refusal, remedy)
        return None


class DiskHealth:
    """Detects a disk that stores nothing, whether or not it reports an error."""

    def __init__(self) -> None:
        self._progress = 0, 0
        self._had_backlog = False
        self._dropped = 0
        self._stalled_since: float | None = None
        self._dropping_since: float | None = None

    def record_counters(
        self, now: float, *, written_bytes: int, queued_bytes: int, accepted: int, dropped: int
    ) -> None:
        """Record the tier's counters. `accepted` and `dropped` count the entries that were offered to it."""
        if not queued_bytes or written_bytes != self._progress[0]:
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        if queued_bytes or self._had_backlog or accepted != self._progress[1]:  # A busy disk may shed a burst.
            self._dropped, self._dropping_since = dropped, None
        elif dropped - self._dropped >= DISK_DROPS_MIN and self._dropping_since is None:
            self._dropping_since = now
        self._progress, self._had_backlog = (written_bytes, accepted), bool(queued_bytes)

    def check(self, now: float, error: str | None) -> Issue | None:
        if error is not None:
            remedy = "Make the data directory writable and free some space there. Until then, only memory is used."
            return make_issue("disk", "The disk tier is failing", error, remedy)
        if self._stalled_since is not None and now - self._stalled_since >= DISK_STALL_S:
            cause = f"queued writes have made no progress for {now - self._stalled_since:.0f} s"
            remedy = "Look for I/O errors in the node's log and in dmesg, then restart the node."
            return make_issue("disk", "The disk stores nothing", cause, remedy)
        if self._dropping_since is not None and now - self._dropping_since >= DISK_STALL_S:
            cause = f"the last {DISK_DROPS_MIN} or more entries were all rejected"
            remedy = "Increase --disk if the entries are too large for it. Otherwise, check the node's log."
            return make_issue("disk", "The disk stores nothing", cause, remedy)
        return None


def check_opening_disk(*, is_readable: bool) -> Issue | None:
    """Return an issue while the disk opens, because its entries would otherwise seem to be lost."""
    if is_readable:
        return None
    cause = "its entries are not served, listed or searched until they are loaded and checked"
    remedy = "Wait. A full scan of an SD card can take minutes, and a restart begins it again."
    return make_issue("disk", "The disk is still opening", cause, remedy, DISK_OPENING)


def check_switched_off_disk(entries: int) -> Issue | None:
    """Return an issue if a disk that is switched off has `entries`."""
    if not entries:
        return None
    cause = f"listings, exports and searches lack the entries on a disk that is switched off ({entries:,})"
    return make_issue("disk", "The disk is switched off but has entries", cause, SWITCHED_OFF_REMEDY)


def check_tasks(failures: Collection[str]) -> Issue | None:
    """Return an issue if background work has stopped or keeps failing."""
    if not failures:
        return None
    remedy = "Restart the node, and report the traceback in its log as a bug."
    return make_issue("tasks", "Background work is failing", "; ".join(sorted(set(failures))), remedy)


def check_write_log(error: str | None) -> Issue | None:
    """Return an issue if tombstones cannot be saved because of `error`."""
    remedy = "Make the data directory writable and free some space there. Until then, only a peer can save a delete."
    return None if error is None else make_issue("disk", "Deletes cannot be saved", error, remedy)


def check_lost_files(
    counts: Mapping[str, int], default_encoder: str | None, *, is_estimate: bool, stopped: Collection[str] = ()
) -> Issue | None:
    """Return an issue for the indexed files that no member holds.

    `counts` has their number by encoder, and `stopped` has those of its encoders that no member runs.
    """
    if not counts:
        return None
    total = sum(counts.values())
    amount = f"{'about ' if is_estimate else ''}{total:,} indexed {'file' if total == 1 else 'files'}"
    cause = f"searches miss {amount} of {list_names(counts)}, whose features no member holds. "
    days = LOSS_REPORT_S // 86_400
    cause += f"If a file's label is evicted too, it cannot be pruned, and its report ends {days} days later"
    worst = max(counts, key=counts.__getitem__)
    flag = "" if worst == default_encoder else f" --encoder {shlex.quote(worst)}"
    remedy = (
        f"If the library needs more than {FILE_SHARE:.0%} of the disks, raise --disk first. "
        f"Then index each folder again: edgecache put --label --prune{flag} DIR"
    )
    if stopped:
        unused = shlex.quote(max(stopped, key=counts.__getitem__))
        offer = f" (no member runs {unused}: start it first, or use edgecache clear --encoder {unused} to delete it)"
        if len(remedy + offer) <= TEXT_CHARS_MAX:  # A truncated command could clear every version.
            remedy += offer
    return make_issue("files", "Indexed files are lost", cause, remedy[:TEXT_CHARS_MAX])


def check_members(dead: Sequence[str]) -> Issue | None:
    """Return an issue for the members, given by name, that stopped responding without leaving the cluster."""
    if not dead:
        return None
    names = ", ".join(sorted(dead)[:LISTED_MEMBERS_MAX])
    if len(dead) > LISTED_MEMBERS_MAX:
        names += f" and {len(dead) - LISTED_MEMBERS_MAX} more"
    summary = "A member is unreachable" if len(dead) == 1 else f"{len(dead)} members are unreachable"
    remedy = "Check the power and the network of each device, then run edgecache doctor on it."
    remedy += f" If it is gone for good, forget it with: edgecache retire {shlex.quote(min(dead))}"
    cause = f"{names} stopped responding without shutting down"
    return make_issue("members", summary, cause, remedy[:TEXT_CHARS_MAX], devices=sorted(dead))


def check_replicas(stalled: Sequence[str]) -> Issue | None:
    """Return an issue for the reachable members, given by name, whose missing copies do not arrive."""
    if not stalled:
        return None
    cause = f"no copy has reached {list_names(stalled)} for minutes, so one failure could lose entries"
    remedy = (
        "Check the network and the load of each device, then run edgecache doctor on it. Copying resumes by itself."
    )
    return make_issue("members", "Entries have too few copies", cause, remedy, devices=stalled)


def check_lone_node(now: float, other_keys: Mapping[str, float], *, is_keyed_on_loopback: bool) -> Issue | None:
    """Return the reason why a node has no members, if its owner seems to expect some.

    `other_keys` has the time at which each HOST or HOST:PORT last turned out to have another cluster key.
    """
    recent = {place for place, refused_at in other_keys.items() if now - refused_at < OTHER_KEY_TTL_S}
    if neighbors := sorted(place for place in recent if place.rpartition(":")[0] not in recent):
        cause = f"a neighbor has another cluster key, or none ({list_names(neighbors)})"
        remedy = (
            "Copy one key file to every device, and restart the nodes with it. "
            "To keep separate clusters on one network, give each its own --cluster NAME."
        )
    elif is_keyed_on_loopback:
        cause = "it has a cluster key, but listens only on loopback"
        remedy = "To let other devices join, restart it with --listen 0.0.0.0:7440"
    else:
        return None
    return make_issue("members", "This node is alone", cause, remedy)


def check_seeds(errors: Sequence[str]) -> Issue | None:
    """Return an issue for a node without members, given the `errors` of the seeds whose names did not resolve."""
    if not errors:
        return None
    remedy = "Check the name in --seed and this device's name servers, or pass the seed's IP address instead."
    return make_issue("members", "This node is alone", f"it cannot reach a seed: {'; '.join(errors)}", remedy)


def describe_confinement() -> Issue:
    """Return the issue of a node that was asked to listen on the network, but has no cluster key."""
    cause = "it listens only on loopback instead of the requested address, because it has no cluster key"
    remedy = "Create one with edgecache key new cluster.key, and restart every node with --cluster-key cluster.key"
    return make_issue("members", "Other devices cannot reach this node", cause, remedy)


def make_issue(
    component: str, summary: str, cause: str, remedy: str, code: str = "", devices: Sequence[str] = ()
) -> Issue:
    """Return an issue that fits in a report. `devices` names the other members that are at fault."""
    cause = cause.encode(errors="backslashreplace").decode()  # A path in an error may not be valid UTF-8.
    return Issue(component, summary, cause[:TEXT_CHARS_MAX], remedy, code, list_names(devices)[:TEXT_CHARS_MAX])
