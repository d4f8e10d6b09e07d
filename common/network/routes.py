"""Checks whether this machine has a route to an address, without sending anything."""

from __future__ import annotations

import errno
import socket
from ipaddress import ip_address
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .base import Address

_NO_ROUTE = frozenset({errno.ENETUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL})


def has_route(address: Address) -> bool:
    """Return whether the kernel has a route to `address`. Host names are not resolved and always return True.

    Connecting a datagram socket performs a route lookup without sending anything (see ENETUNREACH in connect(2)).
    """
    host, port = address
    try:
        family = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect((host, port))
    except OSError as error:
        return error.errno not in _NO_ROUTE
    except ValueError:
        return True
    return True
