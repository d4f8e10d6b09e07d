"""Estimates the energy use and monetary cost of a run, with and without the cache."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..machines.cloud import CloudService
from ..machines.links import LINKS, Link, parse_link
from ..record import Meter
from ..scenario import Scenario

CLOUD = CloudService()
MONTH_HOURS = 730.0


def estimate_with_cache(scenario: Scenario, meter: Meter) -> dict[str, Any]:
    """Return the energy and price of the usage in `meter`, broken down by encoding, LAN, uplink and object store."""
    link, uplink = parse_link(scenario.link), LINKS[scenario.uplink]
    lan_bytes = meter.lan_sent + meter.lan_received
    return {
        "joules": _with_total(
            encoding=_encoding_joules(scenario, meter),
            lan=meter.lan_sent * link.joules_per_byte_sent + meter.lan_received * link.joules_per_byte_received,
            uplink=_uplink_joules(link, uplink, meter.uplink_up, meter.uplink_down),
        ),
        "price_usd": _with_total(
            lan=lan_bytes * link.price_per_byte,
            uplink=_uplink_price(link, uplink, meter.uplink_up + meter.uplink_down),
            store=meter.store_usd,
        ),
    }


def estimate_month(scenario: Scenario, meter: Meter, library_bytes: float, hours: float = 0.0) -> dict[str, float]:
    """Return what one site would pay in USD if the usage of `hours`, by default the whole run, went on for a month.

    The bucket keeps a month of the site's uploads, and the sites split the library's storage.
    """
    runs = MONTH_HOURS / (hours or scenario.hours)
    prices = estimate_with_cache(scenario, meter)["price_usd"]
    stored_bytes = runs * meter.stored_bytes + (library_bytes / scenario.sites if scenario.cloud else 0)
    usage = {name: runs * price for name, price in prices.items() if name != "all"}
    return _with_total(**usage, storage=stored_bytes * CLOUD.price_per_byte_month)


def split_month(month: Mapping[str, float]) -> dict[str, float]:
    """Divide a result of `estimate_month` into traffic and storage. "metered" is the carrier's part of the traffic."""
    metered = month["lan"] + month["uplink"]
    split = _with_total(traffic=metered + month["store"], storage=month["storage"])
    return {**split, "metered": round_significant(metered)}


def _encoding_joules(scenario: Scenario, meter: Meter) -> float:
    encodes = meter.encodes + meter.canceled_encodes
    helper_encodes = meter.helper_encodes + meter.helper_canceled_encodes
    own = (encodes - helper_encodes) * scenario.profile.joules_per_encode(scenario.timed_model)
    if not helper_encodes:
        return own
    return own + helper_encodes * scenario.profile_of(scenario.devices).joules_per_encode(scenario.timed_model)


def estimate_always_encode(scenario: Scenario, requests: int) -> dict[str, Any]:
    """Return the energy and price of encoding every request on its own device, without a cache."""
    return {
        "joules": _with_total(encoding=requests * scenario.profile.joules_per_encode(scenario.timed_model)),
        "price_usd": _with_total(),
    }


def estimate_cloud_only(scenario: Scenario, requests: int, up_bytes: int, down_bytes: int) -> dict[str, Any]:
    """Return the energy, price and traffic of encoding every request in the cloud, without a cache."""
    link, uplink = parse_link(scenario.link), LINKS[scenario.uplink]
    return {
        "joules": _with_total(uplink=_uplink_joules(link, uplink, up_bytes, down_bytes)),
        "price_usd": _with_total(
            uplink=_uplink_price(link, uplink, up_bytes + down_bytes),
            encoding=requests * CLOUD.price_per_encode,
            egress=down_bytes * CLOUD.price_per_byte_out,
        ),
        "bytes": {"uplink_up": up_bytes, "uplink_down": down_bytes},
    }


def round_significant(value: float) -> float:
    """Round to six significant digits, which exceeds the model's accuracy and is reproducible across machines."""
    return float(f"{value:.6g}")


def _uplink_joules(link: Link, uplink: Link, up_bytes: int, down_bytes: int) -> float:
    return sum(
        up_bytes * hop.joules_per_byte_sent + down_bytes * hop.joules_per_byte_received
        for hop in _links_to_cloud(link, uplink)
    )


def _uplink_price(link: Link, uplink: Link, total_bytes: int) -> float:
    return sum(total_bytes * hop.price_per_byte for hop in _links_to_cloud(link, uplink))


def _links_to_cloud(link: Link, uplink: Link) -> list[Link]:
    """Return the links that cloud traffic crosses. A device link that is also the uplink counts once."""
    return [uplink] if link is uplink else [link, uplink]


def _with_total(**parts: float) -> dict[str, float]:
    """Return the rounded `parts` together with their sum under the key "all"."""
    return {name: round_significant(value) for name, value in {**parts, "all": sum(parts.values())}.items()}
