"""A TCP relay on loopback that limits bandwidth, for tests of slow links that need no privileges."""

import socket
import threading
import time
from contextlib import suppress

CHUNK_BYTES = 8192


class Relay:
    """Forwards connections from `address` to its target, whose responses arrive at `bytes_per_s`."""

    def __init__(self, bytes_per_s):
        self._bytes_per_s = bytes_per_s
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"

    def __enter__(self):
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_):
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def reserve_target(self):
        """Choose a free port as the target, and return its address."""
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._target = probe.getsockname()
        return f"127.0.0.1:{self._target[1]}"

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets += [client, server := socket.create_connection(self._target)]
                for each in (client, server):
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=_forward, args=(client, server, 0), daemon=True).start()
                threading.Thread(target=_forward, args=(server, client, 1 / self._bytes_per_s), daemon=True).start()


def _forward(source, destination, seconds_per_byte):
    with suppress(OSError):
        while data := source.recv(CHUNK_BYTES):
            time.sleep(len(data) * seconds_per_byte)
            destination.sendall(data)
        destination.shutdown(socket.SHUT_WR)
