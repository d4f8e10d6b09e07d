"""Counts the copies that move when a ninth device joins eight equal ones, on the ring and with a hash modulo n."""

from __future__ import annotations

from hashlib import sha256

from edgecache.node.ring.ring import Ring

DEVICES = 8
REPLICAS = 2
KEYS = 20_000
CAPACITY_BYTES = 4 * 2**30


def build_ring(devices: int) -> Ring:
    return Ring({f"device-{number}": CAPACITY_BYTES for number in range(devices)}, REPLICAS)


def place_by_modulo(key: bytes, devices: int) -> set[int]:
    return {(int.from_bytes(key, "big") + offset) % devices for offset in range(REPLICAS)}


def main() -> None:
    before = build_ring(DEVICES)
    after = build_ring(DEVICES + 1)
    on_ring = by_modulo = 0
    for number in range(KEYS):
        key = sha256(b"%d" % number).digest()
        replicas = set(after.replicas_of(key))
        added = replicas - set(before.replicas_of(key))
        assert len(replicas) == REPLICAS, "a key lost a copy"
        assert added <= {f"device-{DEVICES}"}, "a copy moved between old devices"
        on_ring += len(added)
        by_modulo += len(place_by_modulo(key, DEVICES + 1) - place_by_modulo(key, DEVICES))
    copies = KEYS * REPLICAS
    assert on_ring >= 0.8 * copies / (DEVICES + 1), "the new device did not get its share"
    print(f"Copies that move: {on_ring / copies:.0%} on the ring, {by_modulo / copies:.0%} with a hash modulo n")


if __name__ == "__main__":
    main()
