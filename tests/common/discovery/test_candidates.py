"""Tests for parsing and filtering mDNS announcements."""

from __future__ import annotations

import secrets
from dataclasses import replace

import pytest
from edgecache.common.discovery.candidates import (
    CANDIDATES_MAX,
    TXT_BYTES_MAX,
    Announcement,
    CandidateFilter,
    IgnoreReason,
    PeerCandidate,
    ServiceRecord,
    parse_service_record,
)
from edgecache.common.discovery.interfaces import InterfaceAddress
from edgecache.protocol.errors import InvalidValue

from tests.tables import for_each

from .helpers import BOOT, ID, txt

LO = InterfaceAddress("lo", 1, "127.0.0.1", 8)
ETH = InterfaceAddress("eth0", 2, "192.0.2.20", 24)
DEADLINE_S = 8.0


def make_announcement(cluster: str = "home", name: str = "camera", **overrides: int) -> Announcement:
    return replace(
        Announcement(secrets.token_hex(16), secrets.token_hex(16), name, cluster, 1, 7441, 7440),
        **overrides,  # type: ignore[arg-type]
    )


def test_announcement_parses_to_service_record() -> None:
    service = parse_service_record(txt(), 7441, ["192.0.2.30"], ETH)
    assert service == ServiceRecord(ID, BOOT, "camera", "home", 1, ("192.0.2.30", 7441), 7440, ETH)


@pytest.mark.parametrize(
    "record",
    [
        b"",
        b"\xff",
        b"\x05ab",
        txt(id=""),
        txt(id="1" * 31),
        txt(id="../../../../../../../../etc/pass"),
        txt(id="１" * 32),
        txt(boot="B" * 32),
        txt(version=""),
        txt(version="-1"),
        txt(version="9" * 100),
        txt(http="65536"),
        txt(http="٣"),
        txt(name=b"\xff\xfe"),
        txt(name="two\r\nlines"),
        txt(name="\x1b[2J"),
        txt(name="x" * 241),
        txt(cluster="a\0b"),
        txt() + b"\xff" + b"x" * 255 + b"\xff" + b"x" * 255 + b"\xff" + b"x" * 255 + b"\xff" + b"x" * 255,
    ],
)
def test_malformed_announcement_is_ignored(record: bytes) -> None:
    assert parse_service_record(record, 7441, ["192.0.2.30"], ETH) is IgnoreReason.MALFORMED


@for_each("cut", range(len(txt())))
def test_truncated_announcement_is_ignored_or_lacks_only_name(cut: int) -> None:
    service = parse_service_record(txt()[:cut], 7441, ["192.0.2.30"], ETH)
    assert service is IgnoreReason.MALFORMED or (
        isinstance(service, ServiceRecord) and "camera".startswith(service.name)
    )


@pytest.mark.parametrize("port", [None, 0, -1, 65536])
def test_invalid_port_is_ignored(port: int | None) -> None:
    assert parse_service_record(txt(), port, ["192.0.2.30"], ETH) is IgnoreReason.MALFORMED


def test_repeated_and_unknown_keys_in_an_announcement_are_ignored() -> None:
    record = b"\x06future" + b"\x04id=2"
    assert isinstance(parse_service_record(txt() + record, 7441, ["192.0.2.30"], ETH), ServiceRecord)
    assert len(txt() + record) <= TXT_BYTES_MAX


@pytest.mark.parametrize(
    "address",
    [
        "224.0.0.251",
        "255.255.255.255",
        "0.0.0.0",
        "240.0.0.1",
        "192.0.2.255",
        "192.0.2.0",
        "127.0.0.1",
        "8.8.8.8",
        "169.254.169.254",
    ],
)
def test_non_neighbor_address_is_not_dialed(address: str) -> None:
    assert parse_service_record(txt(), 7441, [address], ETH) is IgnoreReason.BAD_ADDRESS
    assert parse_service_record(txt(), 7441, [], ETH) is IgnoreReason.BAD_ADDRESS


@pytest.mark.parametrize("address", ["192.0.2.30", "10.1.2.3", "172.16.0.9", "192.168.7.7"])
def test_same_subnet_and_private_addresses_are_accepted(address: str) -> None:
    service = parse_service_record(txt(), 7441, ["8.8.8.8", address], ETH)
    assert isinstance(service, ServiceRecord)
    assert service.address == (address, 7441)


def test_loopback_interface_accepts_only_loopback_addresses() -> None:
    assert isinstance(parse_service_record(txt(), 7441, ["127.0.0.1"], LO), ServiceRecord)
    assert parse_service_record(txt(), 7441, ["192.168.1.20"], LO) is IgnoreReason.BAD_ADDRESS


def record_of(node: Announcement, address: str = "192.0.2.30") -> ServiceRecord:
    return ServiceRecord(node.id, node.boot, node.name, node.cluster, 1, (address, node.peer_port), node.http_port, ETH)


def test_each_record_is_reported_once_per_round() -> None:
    candidate_filter, other = CandidateFilter(make_announcement()), make_announcement()
    candidate = PeerCandidate(other.id, other.boot, other.name, ("192.0.2.30", 7441))
    assert candidate_filter.admit(record_of(other)) == candidate
    assert candidate_filter.admit(record_of(other)) is None
    assert candidate_filter.admit(record_of(other, "192.0.2.31")) == replace(candidate, address=("192.0.2.31", 7441))
    candidate_filter.start_round()
    assert candidate_filter.admit(record_of(other)) == candidate


def test_own_record_is_skipped_but_clone_is_reported() -> None:
    local = make_announcement()
    candidate_filter = CandidateFilter(local)
    assert candidate_filter.admit(record_of(local)) is None
    assert candidate_filter.admit(record_of(replace(local, boot="c" * 32))) is not None
    assert not candidate_filter.ignored


def test_other_clusters_are_counted_and_not_dialed() -> None:
    candidate_filter = CandidateFilter(make_announcement("home"))
    assert candidate_filter.admit(record_of(make_announcement("office"))) is None
    assert candidate_filter.ignored == {IgnoreReason.OTHER_CLUSTER: 1}


def test_announcement_flood_yields_bounded_candidates() -> None:
    candidate_filter = CandidateFilter(make_announcement())
    admitted = [candidate_filter.admit(record_of(make_announcement())) for _ in range(10_000)]
    assert sum(candidate is not None for candidate in admitted) == CANDIDATES_MAX
    assert candidate_filter.ignored == {IgnoreReason.TOO_MANY: 10_000 - CANDIDATES_MAX}
    assert candidate_filter.start_round()
    assert candidate_filter.admit(record_of(make_announcement())) is not None
    assert not candidate_filter.start_round()


@pytest.mark.parametrize("name", ["x" * 241, "é" * 121, "two\nlines"])
def test_a_name_too_long_to_announce_is_refused(name: str) -> None:
    with pytest.raises(InvalidValue, match="node name"):
        make_announcement(name=name)
    with pytest.raises(InvalidValue, match="cluster name"):
        make_announcement(cluster=name)
