"""Converts dates, times and UUIDs to plain values and back, for cache keys and for stored results."""

from __future__ import annotations

import sys
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from typing import Any, Final
from uuid import UUID

STANDARD_TYPES: Final = (date, datetime, time, timedelta, UUID)


def flatten(value: Any) -> list[Any] | None:
    """Return the whole state of `value`, or None if its type or its time zone is not supported."""
    cls = type(value)
    if cls is UUID:
        return ["uuid", value.bytes]
    if cls is timedelta:
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if cls is date:
        return ["date", value.isoformat()]
    if cls in (datetime, time) and (zone := _flatten_zone(value.tzinfo)) is not None:
        return [cls.__name__, value.replace(tzinfo=None).isoformat(), value.fold, zone]
    return None


def restore(state: list[Any]) -> object:
    """Return the value that `flatten` described. Raises `ValueError` for anything else."""
    match state:
        case ["uuid", data]:
            return UUID(bytes=data)
        case ["timedelta", days, seconds, microseconds]:
            return timedelta(days, seconds, microseconds)
        case ["date", text]:
            return date.fromisoformat(text)
        case ["datetime", text, fold, zone]:
            return datetime.fromisoformat(text).replace(fold=fold, tzinfo=_restore_zone(zone))
        case ["time", text, fold, zone]:
            return time.fromisoformat(text).replace(fold=fold, tzinfo=_restore_zone(zone))
    raise ValueError("unknown type")


def _flatten_zone(zone: Any) -> list[Any] | None:
    if zone is None:
        return []
    if type(zone) is timezone:
        offset, *name = zone.__getinitargs__()  # type: ignore[attr-defined]
        return ["offset", offset // timedelta(microseconds=1), *name]
    if type(zone) is getattr(sys.modules.get("zoneinfo"), "ZoneInfo", None) and zone.key is not None:
        return ["key", zone.key]
    return None


def _restore_zone(state: list[Any]) -> tzinfo | None:
    match state:
        case []:
            return None
        case ["offset", microseconds, *name]:
            return timezone(timedelta(microseconds=microseconds), *name)
        case ["key", key]:
            from zoneinfo import ZoneInfo  # Few programs need this import.

            return ZoneInfo(key)
    raise ValueError("unknown time zone")
