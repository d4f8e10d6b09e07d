"""Estimates the energy use and monetary cost of a run, with and without the cache."""

from __future__ import annotations

from typing import Any

from ..machines.cloud import CloudService
from ..machines.links import LINKS, Link
from ..record import Meter
from ..scenario import Scenario

CLOUD = CloudService()


def with_cache(scenario: Scenario, meter: Meter) -> dict[str, Any]:
    """Return the energy and price of the usage in `meter`, broken down by encoding, LAN, uplink and object store."""
    link, uplink = LINKS[scenario.link], LINKS[scenario.uplink]
    lan_bytes = meter.lan_sent + meter.lan_received
    return {
        "joules": _summed(
            encoding=_encoding_joules(scenario, meter),
            lan=meter.lan_sent * link.joules_per_byte_sent + meter.lan_received * link.joules_per_byte_received,
            uplink=_uplink_joules(link, uplink, meter.uplink_up, meter.uplink_down),
        ),
        "price_usd": _summed(
            lan=lan_bytes * link.price_per_byte,
            uplink=_uplink_price(link, uplink, meter.uplink_up + meter.uplink_down),
            store=meter.store_usd,
        ),
    }


def _encoding_joules(scenario: Scenario, meter: Meter) -> float:
    own = (meter.encodes - meter.helper_encodes) * scenario.profile.joules_per_encode(scenario.model)
    if not meter.helper_encodes:
        return own
    return own + meter.helper_encodes * scenario.profile_of(scenario.devices).joules_per_encode(scenario.model)


def always_encoding(scenario: Scenario, requests: int) -> dict[str, Any]:
    """Return the energy and price of encoding every request on its own device, without a cache."""
    return {
        "joules": _summed(encoding=requests * scenario.profile.joules_per_encode(scenario.model)),
        "price_usd": _summed(),
    }


def in_the_cloud(scenario: Scenario, requests: int, up: int, down: int) -> dict[str, Any]:
    """Return the energy, price and traffic of encoding every request in the cloud, without a cache."""
    link, uplink = LINKS[scenario.link], LINKS[scenario.uplink]
    return {
        "joules": _summed(uplink=_uplink_joules(link, uplink, up, down)),
        "price_usd": _summed(
            uplink=_uplink_price(link, uplink, up + down),
            encoding=requests * CLOUD.price_per_encode,
            egress=down * CLOUD.price_per_byte_out,
        ),
        "bytes": {"uplink_up": up, "uplink_down": down},
    }


def rounded(value: float) -> float:
    """Round to six significant digits, which exceeds the model's accuracy and is reproducible across machines."""
    return float(f"{value:.6g}")


def _uplink_joules(link: Link, uplink: Link, up: int, down: int) -> float:
    return sum(up * hop.joules_per_byte_sent + down * hop.joules_per_byte_received for hop in _way(link, uplink))


def _uplink_price(link: Link, uplink: Link, moved: int) -> float:
    return sum(moved * hop.price_per_byte for hop in _way(link, uplink))


def _way(link: Link, uplink: Link) -> list[Link]:
    """Return the links that cloud traffic crosses. A device link that is also the uplink counts once."""
    return [uplink] if link is uplink else [link, uplink]


def _summed(**parts: float) -> dict[str, float]:
    """Return the rounded `parts` together with their sum under the key "all"."""
    return {name: rounded(value) for name, value in {**parts, "all": sum(parts.values())}.items()}
