"""A name service that replaces the system's, so that no test sends a lookup."""

import socket
import threading
import time

from edgecache.common.network import names

from .spies import isolate


class NameService:
    """Resolves the names in `addresses` after `delay_s`, while `is_running` is set."""

    def __init__(self, monkeypatch, **addresses):
        self.addresses = addresses
        self.delay_s = 0.0
        self.lookups = []
        self.has_ipv4_interface = True
        self.is_running = threading.Event()
        self.is_running.set()
        monkeypatch.setattr(names, "resolver", names.Resolver())
        isolate(monkeypatch, names, "socket").getaddrinfo = self.look_up

    def look_up(self, host, port, flags=0, **_):
        self.lookups.append((host, threading.current_thread().daemon))
        time.sleep(self.delay_s)
        self.is_running.wait(30)
        is_hidden = flags & socket.AI_ADDRCONFIG and not self.has_ipv4_interface
        if host not in self.addresses or is_hidden:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (address, 0)) for address in self.addresses[host]]
