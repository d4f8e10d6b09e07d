"""A site as its owner sees it: devices with their own network, host name and home, on which commands are typed.

    server, camera = site.add("server"), site.add("camera")
    site.share_key()
    server.start_node(guide("functions.md", "edgecache-node"))
    assert camera.run("edgecache peers").returncode == 0

Unlike loopback, these devices need the cluster key to reach each other.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from edgecache.common.private_node import find_run_directory
from PIL import Image

from tests.system.nodes import until

ROOT = Path(__file__).parents[3]
COMMAND_TIMEOUT_S = 180.0
DISK_BYTES = 400 * 1024 * 1024
# The installed launcher would not do for a device that has 0.12.0, whose command is inside `client`.
LAUNCHER = f"""#!{sys.executable}
import importlib, pathlib, edgecache
package = "cli" if pathlib.Path(edgecache.__file__).with_name("cli").is_dir() else "client.cli"
raise SystemExit(importlib.import_module(f"edgecache.{{package}}.start").client_main())
"""


def guide(page, start):
    """Return the only command on a page of the manual that begins with `start`, without its comment."""
    text = (ROOT / "docs" / page).read_text()
    lines = [line.removeprefix("$ ") for block in text.split("```")[1::2] for line in block.splitlines()]
    commands = {re.sub(r"\s+#.*", "", line) for line in lines if line.startswith(start)}
    assert len(commands) == 1, f"{page} has {len(commands)} commands that start with {start!r}"
    return commands.pop()


def private_node_example():
    return (ROOT / "docs/functions.md").read_text().split("```python\n")[-1].partition("```")[0]


class Device:
    """One device. Its commands run in its home directory, with the README's install and therefore without torch."""

    def __init__(self, site, number, name):
        self.name, self.address = name, f"10.99.0.{number}"
        self.home = site.directory / name
        self.node = None
        self.log = site.directory / f"{name}.log"
        self.environment = {key: value for key, value in os.environ.items() if not key.startswith(("EDGECACHE", "XDG"))}
        self.environment |= {
            "HOME": str(self.home),
            "PATH": f"{site.directory / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": f"{site.directory / 'python'}:{ROOT}",
            "HF_HUB_CACHE": str(self.home / "models"),
            "HF_HUB_OFFLINE": "1",
        }
        self._site = site
        self._prefix = [*site.lan.inside(number), "unshare", "--uts", "sh", "-c", f'hostname {name}; exec "$@"', "sh"]
        self._node_command = ""
        self.home.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", self.home], check=True)
        (self.home / "docs").symlink_to(ROOT / "docs")
        (self.home / "photos").symlink_to(site.directory / "photos")
        if site.models is not None:
            shutil.copytree(site.models, self.home / "models")

    def spawn(self, command, **options):
        """Start `command` in the background. It is killed when the test ends."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "stdin": subprocess.PIPE} | options
        process = subprocess.Popen(
            [*self._prefix, *shlex.split(command)], cwd=self.home, env=self.environment, text=True, **options
        )
        self._site.processes.append(process)
        return process

    def run(self, command):
        return finish(self.spawn(command))

    def succeed(self, command):
        """Run `command`, which must exit with 0, and return the completed process."""
        done = self.run(command)
        assert done.returncode == 0, f"{self.name}$ {command}\n{done.stdout}{done.stderr}"
        return done

    def json(self, command):
        return json.loads(self.succeed(f"{command} --json").stdout)

    def write(self, name, text):
        (self.home / name).write_text(text)

    def copy_key_to(self, device):
        shutil.copy2(self.home / "cluster.key", device.home)

    def start_node(self, command=None):
        """Start a node with `command`, or as last time, and wait until it is ready."""
        self._node_command = command or self._node_command
        with self.log.open("a") as log:
            self.node = self.spawn(self._node_command, stderr=log)
        assert " ready at " in self.node.stdout.readline(), self.log.read_text()

    def stop_node(self, how=signal.SIGTERM):
        self.node.send_signal(how)
        self.node.wait(60)

    def restart_node(self, command=None, *, how=signal.SIGTERM, downtime_s=0.0):
        self.stop_node(how)
        time.sleep(downtime_s)
        self.start_node(command)

    def wait_for_members(self, count):
        def has_members():
            return [member["state"] for member in self.json("edgecache peers")].count("alive") == count

        until(has_members, f"{count} members on {self.name}")

    def fill_disk(self):
        """Use up the free space in the home directory, and return the file that does so."""
        ballast = self.home / "ballast"
        with suppress(OSError), ballast.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1024 * 1024))
        return ballast


class Site:
    """Devices on one switch, which all see the same `photos` directory."""

    def __init__(self, lan, directory):
        self.lan, self.directory = lan, directory
        self.devices, self.processes = [], []
        self.models = None
        """A directory of downloaded models for the devices that are added from now on, which cannot reach the Hub."""
        (directory / "photos").mkdir()
        (directory / "bin").mkdir()
        (directory / "bin" / "edgecache").write_text(LAUNCHER)
        (directory / "bin" / "edgecache").chmod(0o755)
        (directory / "python").mkdir()
        (directory / "python" / "sitecustomize.py").write_text("import sys\nsys.modules['torch'] = None\n")

    def add(self, name):
        number = len(self.devices) + 1
        self.lan.add_device(number)
        self.devices.append(Device(self, number, name))
        return self.devices[-1]

    def share_key(self, *devices):
        """Create a cluster key as the quick start does, and copy it to `devices`, or else to all."""
        first, *others = devices or self.devices
        first.succeed(guide("quickstart.md", "edgecache key new"))
        for device in others:
            first.copy_key_to(device)

    def add_photos(self, folder, count):
        """Write `count` new crops of real photographs to `photos/FOLDER`, and return that path."""
        first = len(list((self.directory / "photos").rglob("*.jpg")))
        originals = sorted((ROOT / "docs" / "photos").glob("*.jpg"))
        (self.directory / "photos" / folder).mkdir(exist_ok=True)
        for number in range(first, first + count):
            with Image.open(originals[number % len(originals)]) as image:
                margin = number // len(originals)
                crop = image.convert("RGB").crop((margin, 0, image.width, image.height))
                crop.save(self.directory / "photos" / folder / f"{number:04}.jpg", quality=90)
        return f"photos/{folder}"

    def close(self):
        for socket in self.directory.glob("*/.local/share/edgecache/run-*/http.sock"):
            socket.unlink()  # This stops a private node.
        for device in self.devices:
            # The socket is in /tmp instead if its path would be too long, as it is under a parallel test run.
            if directory := find_run_directory(device.home / ".local/share/edgecache"):
                shutil.rmtree(directory.path, ignore_errors=True)
        for process in self.processes:
            process.kill()
            process.wait()
            for pipe in filter(None, (process.stdin, process.stdout, process.stderr)):
                pipe.close()
        for device in self.devices:
            subprocess.run(["umount", "--lazy", device.home], check=False)


def finish(process):
    """Wait for a process from `Device.spawn` and return it as a `CompletedProcess`."""
    stdout, stderr = process.communicate(timeout=COMMAND_TIMEOUT_S)
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)


def read_lines(process, count):
    """Wait for the first `count` lines of a background command, without buffering any later ones."""
    text = b""
    while text.count(b"\n") < count:
        byte = os.read(process.stdout.fileno(), 1)
        assert byte, f"the command ended early: {process.stderr.read()}"
        text += byte
    return text.decode()


def models_in(output):
    """Return the NAME@VERSION of each result line of `put`, `get` or `has`."""
    return re.findall(r" by (\S+@\S+)", output)
