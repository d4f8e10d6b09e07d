"""A name service that replaces the system's, so that no test sends a lookup."""

import socket
import threading
import time

from edgecache.common.discovery.interfaces import LocalAddresses
from edgecache.common.network import names

from .spies import isolate


class NameService:
    """Resolves the names in `addresses` after `delay_s`, while `is_running` is set."""

    def __init__(self, monkeypatch, **addresses):
        self.addresses = addresses
        self.delay_s = 0.0
        self.is_failing = False
        self.lookups = []
        self.own_addresses = {"127.0.0.1", "::1", "10.0.0.9", "fd00::9"}
        self.is_running = threading.Event()
        self.is_running.set()
        monkeypatch.setattr(names, "resolver", names.Resolver())
        monkeypatch.setattr(names, "get_local_addresses", lambda _: LocalAddresses(all=frozenset(self.own_addresses)))
        isolate(monkeypatch, names, "socket").getaddrinfo = self.look_up

    def look_up(self, host, port, family=0, flags=0, **_):
        self.lookups.append((host, threading.current_thread().daemon))
        time.sleep(self.delay_s)
        self.is_running.wait(30)
        if self.is_failing:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        is_hidden = flags & socket.AI_ADDRCONFIG and "10.0.0.9" not in self.own_addresses
        if host not in self.addresses or is_hidden:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        found = [address for address in self.addresses[host] if family != socket.AF_INET or ":" not in address]
        return [(0, 0, 0, "", (address, 0)) for address in found]
