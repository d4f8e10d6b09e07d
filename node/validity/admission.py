"""Decides which features this node may keep and answer: those of current versions that nobody has removed.

The node may learn of a new version or a removal late, after a split or a restart. So it checks new features as they
arrive (`Validity`), and drops stored ones when it learns more (`sweep.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity, FeatureKey
    from ...protocol.payload import Payload
    from .conversions import Conversions
    from .retention import Retention
    from .versions import Versions
    from .write_order import WriteOrder


class Validity:
    """Decides which features may be kept and answered, by what this node knows so far."""

    def __init__(self, versions: Versions, order: WriteOrder, conversions: Conversions, retention: Retention) -> None:
        self.versions = versions
        self.order = order
        self.retention = retention
        self.conversions = conversions

    def observe(self, payload: Payload) -> None:
        """Advance this node's clocks to those of the member that created `payload`."""
        self.order.observe(payload.knows)
        if self.retention.max_age_s is not None:
            self.retention.observe(payload.label.created_s)

    def is_sound(self, payload: Payload) -> bool:
        """Return whether `payload` has its encoder's shape, and is neither superseded nor expired."""
        if self.retention.max_age_s is not None and self.retention.is_expired(payload.label.created_s):
            return False
        return self.versions.registry.fits(payload) and self.order.allows(payload)

    def may_answer(self, payload: Payload, min_fidelity: float = -1.0) -> bool:
        """Whether `payload` may answer a request: sound, of a current version, with at least `min_fidelity`."""
        is_current = self.versions.table.is_current(payload.key.encoder)
        return is_current and payload.fidelity >= min_fidelity and self.is_sound(payload)

    def is_wanted(self, payload: Payload) -> bool:
        """Whether `payload` may be kept."""
        return self.is_kept(payload.key.encoder) and self.is_sound(payload)

    def is_wanted_from_cloud(self, payload: Payload) -> bool:
        """Like `is_wanted`, for a tier that lags behind the cluster and that other clusters write to."""
        is_trusted = self.order.trusts_cloud(payload) and not self.retention.is_postdated(payload.label.created_s)
        return is_trusted and self.is_wanted(payload)

    def may_reject_cloud(self, key: FeatureKey) -> bool:
        """Return whether an object must be read before this node can report that the cloud has `key`."""
        return bool(self.order.stamp_of(key)) or self.order.is_cloud_behind or self.retention.max_age_s is not None

    def is_kept(self, encoder: EncoderIdentity) -> bool:
        """Whether features of `encoder` may be answered, or converted to those of a current version."""
        return self.versions.table.is_current(encoder) or self.conversions.keeps(
            encoder, self.versions.table.is_current
        )
