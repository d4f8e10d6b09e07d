"""Real nodes on devices that move, have a VPN, or sit behind a published port (`docs/running.md`)."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.lan import Lan
from tests.system.nodes import CLIENT, NODE, until

POLL_S = 0.25  # Each poll starts a process on the device.
_MEMBERS = """
import sys, urllib.request
try:
    sys.stdout.write(urllib.request.urlopen("http://127.0.0.1:7440/v1/cluster", timeout=5).read().decode())
except OSError:
    pass
"""
# Port 17441 of the device is forwarded to a container, whose outbound connections use the device's address.
_PUBLISHED = """table ip nat {
  chain pre {
    type nat hook prerouting priority -100;
    iifname eth0 tcp dport 17441 dnat to 172.17.0.2:7441
    iifname eth0 udp dport 17441 dnat to 172.17.0.2:7441
  }
  chain post { type nat hook postrouting priority 100; oifname eth0 masquerade; }
}"""


class Fleet:
    """Nodes on devices of one LAN, named like them."""

    def __init__(self, lan: Lan, home: Path) -> None:
        self.lan = lan
        self._home = home
        self._running: list[subprocess.Popen[bytes]] = []

    def start(self, device: int | str, *flags: str, listen: str = "0.0.0.0:7440") -> None:
        with (self._home / f"{device}.log").open("wb") as log:
            defaults = ["--insecure", "--no-encoder", "--disk", "0", "--memory", "16MiB", "--name", f"d{device}"]
            data_dir = str(self._home / str(device))
            arguments = [*defaults, "--listen", listen, "--data-dir", data_dir, *flags]
            self._running.append(self.lan.start(device, NODE, *arguments, stdout=log, stderr=log))

    def members(self, device: int | str) -> dict[str, str]:
        """Return the address of each live member, including itself, as seen by the node on `device`."""
        text = self.lan.output(device, _MEMBERS)
        return {m["name"]: m["peer"] for m in json.loads(text)["members"] if m["state"] == "alive"} if text else {}

    def until(self, device: int | str, expected: dict[str, str]) -> None:
        until(lambda: self.members(device) == expected, f"d{device} has {expected}", POLL_S)

    def log(self, device: int | str) -> str:
        return (self._home / f"{device}.log").read_text()

    def kill_all(self) -> None:
        for process in self._running:
            process.kill()
            process.wait()


@pytest.fixture
def fleet(lan: Lan, tmp_path: Path) -> Iterator[Fleet]:
    fleet = Fleet(lan, tmp_path)
    try:
        yield fleet
    finally:
        fleet.kill_all()


def test_device_is_found_after_its_dhcp_address_changes(fleet: Fleet) -> None:
    for device in (1, 2):
        fleet.lan.add_device(device)
        fleet.start(device)
    fleet.until(2, {"d1": "10.99.0.1:7441", "d2": "10.99.0.2:7441"})
    fleet.lan.readdress(1, "10.99.0.101")
    for device in (1, 2):
        fleet.until(device, {"d1": "10.99.0.101:7441", "d2": "10.99.0.2:7441"})


def test_a_node_on_a_device_with_only_a_vpn_waits_for_the_lan(fleet: Fleet) -> None:
    fleet.lan.add_device(1, plugged=False)
    fleet.lan.configure(1, "link add wg0 type veth peer name far", "address add 10.8.0.2/24 dev wg0", "link set wg0 up")
    fleet.start(1)
    fleet.until(1, {"d1": "0.0.0.0:7441"})
    fleet.lan.plug(1)
    fleet.until(1, {"d1": "10.99.0.1:7441"})
    until(lambda: "announced by mDNS at 10.99.0.1 on eth0" in fleet.log(1), "the announcement on the LAN")
    assert "wg0" not in fleet.log(1)


def test_ipv4_and_ipv6_nodes_share_a_cluster(fleet: Fleet) -> None:
    for device, listen in ((1, "[fd99::1]:7440"), (2, "[::]:7440"), (3, "0.0.0.0:7440")):
        fleet.lan.add_device(device)
        fleet.lan.configure(device, f"address add fd99::{device}/64 dev eth0 nodad")
        fleet.start(device, "--no-mdns", *(["--seed", "[fd99::2]:7441"] if device != 2 else []), listen=listen)
    fleet.until(2, {"d1": "[fd99::1]:7441", "d2": "10.99.0.2:7441", "d3": "10.99.0.3:7441"})
    until(lambda: sorted(fleet.members(3)) == ["d1", "d2", "d3"], "d3 sees all members", POLL_S)


@pytest.mark.skipif(shutil.which("nft") is None, reason="forwarding a port needs nftables")
def test_a_container_is_a_member_at_its_published_port(fleet: Fleet) -> None:
    for device in (1, 2):
        fleet.lan.add_device(device)
    fleet.lan.add_container(1, _PUBLISHED)
    fleet.start("c", "--advertise", "10.99.0.1:17441", "--seed", "10.99.0.2:7441")
    fleet.start(2)
    expected = {"dc": "10.99.0.1:17441", "d2": "10.99.0.2:7441"}
    fleet.until(2, expected)
    fleet.until("c", expected)


def test_node_on_one_network_starts_offline_and_serves_its_device_only_if_asked(fleet: Fleet) -> None:
    fleet.lan.add_device(1, plugged=False)
    fleet.lan.add_device(2)
    fleet.start(1, "--peer-listen", "10.99.0.1:7441", listen="127.0.0.1:7440")
    fleet.start(2, listen="10.99.0.2:7440")
    fleet.until(1, {"d1": "10.99.0.1:7441"})
    assert "at 10.99.0.1:7441, cluster" in fleet.lan.run(1, CLIENT, "status").stdout
    missing = "10.99.0.1, which this device does not have"
    assert missing in fleet.lan.output(1, _MEMBERS)
    fleet.lan.plug(1)
    until(lambda: " ready at " in fleet.log(2), "the start of d2")
    remedy = "--listen 127.0.0.1:7440 --peer-listen 10.99.0.2:7441"
    assert remedy in fleet.lan.run(2, CLIENT, "doctor").stdout
    assert remedy in fleet.log(2)
    assert fleet.members(2) == {}
    fleet.until(1, {"d1": "10.99.0.1:7441", "d2": "10.99.0.2:7441"})
    assert "--peer-listen" not in fleet.log(1)
    until(lambda: missing not in fleet.lan.output(1, _MEMBERS), "the end of the issue", POLL_S)
