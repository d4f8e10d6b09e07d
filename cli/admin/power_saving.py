"""The check of `edgecache doctor` for Wi-Fi power saving.

Timing a connection cannot reveal it, because the doctor's own traffic keeps the radios awake. The check therefore asks
`iw`, which reads the setting without privileges.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterable

from ...common.discovery.interfaces import InterfaceAddress
from ..support.formatting import Check

IW_TIMEOUT_S = 1.0
_SYSTEM_DIRECTORIES = ("/usr/sbin", "/sbin")  # Debian leaves these out of an ordinary user's PATH.
_STATE = re.compile(rb"Power save: (on|off)\b")  # Some vendors' builds append a timeout.
# This just fits a line of the terminal. The file is read after Ubuntu's default-wifi-powersave-on.conf, and so wins.
_KEEP_OFF = r"printf '[connection]\nwifi.powersave=2\n' | sudo tee /etc/NetworkManager/conf.d/powersave.conf"


async def check_power_saving(interfaces: Iterable[InterfaceAddress]) -> list[Check]:
    """Report the setting of each interface that has a readable one. A battery may need it, so it is never a fault."""
    iw = shutil.which("iw", path=os.pathsep.join([*os.get_exec_path(), *_SYSTEM_DIRECTORIES]))
    if iw is None:
        return []
    names = dict.fromkeys(interface.interface for interface in interfaces if not interface.is_loopback)
    states = await asyncio.gather(*(asyncio.to_thread(_read_state, iw, name) for name in names))
    return [_describe(name, is_on) for name, is_on in zip(names, states, strict=True) if is_on is not None]


def _read_state(iw: str, interface: str) -> bool | None:
    """Return whether `interface` saves power, or None if it is not wireless or its driver does not say."""
    command = [iw, "dev", interface, "get", "power_save"]
    try:
        output = subprocess.run(command, capture_output=True, timeout=IW_TIMEOUT_S, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return None
    match = _STATE.match(output)
    return None if match is None else match[1] == b"on"


def _describe(interface: str, is_on: bool) -> Check:
    name = f"Wi-Fi power saving of {interface}"
    if not is_on:
        return Check(name, True, "off")
    hint = (
        f"unless this device is on a battery, run sudo iw dev {shlex.quote(interface)} set power_save off after "
        f"each boot. With NetworkManager, you can instead run this once and reboot: {_KEEP_OFF}"
    )
    return Check(name, None, "on, so a fetch from this device may take longer than an encode", hint)
