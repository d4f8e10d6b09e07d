"""Runs real nodes with a cluster key on an emulated radio. This needs root, iproute2 and a C compiler.

Each device is a network namespace whose only interface is a tap. `radio_air.c` carries the frames between the taps, so
the kernel's TCP sees the delays and losses, and nothing leaves the machine. Devices use CUBIC, as boards do.

    with Lab(CHANNELS["home"], devices=4) as lab:
        lab.start_cluster(4, encode_s=0.15)
        print(lab.encode(1, new_image()).source, lab.sent_bytes())
"""

from __future__ import annotations

import ctypes
import fcntl
import http.client
import io
import json
import os
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

from edgecache.common.network.cluster_key import read_keys
from PIL import Image

_T = TypeVar("_T")

SUBNET = "10.98.0"
ENCODER = "sleeper@1"
TIMEOUT_S = 120.0
WARMUP_ENCODES = 4
IDLE_BYTES_PER_S = 10_000
BIN = Path(sys.executable).parent
_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_TAP_WITHOUT_HEADERS = 0x1002


@dataclass(frozen=True, slots=True)
class Channel:
    """What happens to one frame between two devices. All devices share the rate."""

    delay_ms: float
    jitter_ms: float = 0
    """A uniform variation of the delay, in both directions."""
    tail_ms: float = 0
    """The mean of an exponential delay at each end."""
    loss: float = 0
    multicast_loss: float = 0
    mbit: float = 1000
    hops: int = 1
    """How often a frame occupies the channel."""
    doze_ms: float = 0
    """With power saving, an idle device listens only this often."""
    mtu: int = 1500
    queue_ms: float = 200
    """Frames that would wait longer for the channel are dropped."""
    down_mbit: float = 0
    """If set, the first device has `mbit` to itself as an uplink, and the others send at this rate."""


_HOME = Channel(delay_ms=3, jitter_ms=2, loss=0.005, mbit=50)
CHANNELS = {
    "cable": Channel(delay_ms=0.15),
    "home": _HOME,
    "power-saving": replace(_HOME, doze_ms=300),
    "bad": Channel(delay_ms=20, jitter_ms=15, loss=0.03, multicast_loss=0.3, mbit=10),
    "lte": Channel(delay_ms=20, jitter_ms=4, loss=0.001, mbit=20),
}
LINKS = CHANNELS | {
    "lte-uplink": Channel(delay_ms=25, mbit=5, down_mbit=20, queue_ms=1000),
    "dsl-uplink": Channel(delay_ms=12, mbit=1, down_mbit=16, queue_ms=1000),
}


@dataclass(frozen=True, slots=True)
class Response:
    """A node's HTTP response. The status is 0 if there was none."""

    status: int
    source: str | None
    seconds: float
    body: bytes


def new_image() -> bytes:
    """Return a file that no node has seen. The model does not decode it."""
    return b"\xff\xd8\xff\xe0\0\x10JFIF\0\n" + os.urandom(30_000)


def new_photograph(nbytes: int) -> bytes:
    """Return a valid JPEG file that no node has seen, padded to `nbytes`."""
    file = io.BytesIO()
    Image.frombytes("RGB", (64, 48), os.urandom(64 * 48 * 3)).save(file, "JPEG")
    return file.getvalue() + os.urandom(nbytes - file.tell())


class Lab:
    """The devices 1 to `devices` on one channel. They take their commands from the directories `bins`, in turn."""

    def __init__(self, channel: Channel, devices: int, bins: Sequence[Path] = (BIN,)) -> None:
        self.devices = range(1, devices + 1)
        self.nodes: dict[int, subprocess.Popen[str]] = {}
        self._channel = channel
        self._bins = bins
        self._threads: dict[int, ThreadPoolExecutor] = {}
        self._cleanup = ExitStack()

    def __enter__(self) -> Lab:
        try:
            self.directory = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="radio-")))
            (self.directory / "home").mkdir(0o700)  # Beside a program, its `edgecache` folder would hide the package.
            shutil.copy(Path(__file__).with_name("radio_model.py"), self.directory)
            for device in self.devices:
                self._add_device(device)
            self._start_air()
            self.run(1, "edgecache", "key", "new", "cluster.key")
            self._authorization = {"Authorization": f"Bearer {read_keys(self.directory / 'cluster.key')[0].token}"}
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    # The network

    def _namespace(self, device: int) -> str:
        return f"{self.directory.name}-{device}"

    def _add_device(self, device: int) -> None:
        namespace = self._namespace(device)
        subprocess.run(["ip", "netns", "add", namespace], check=True)
        self._cleanup.callback(subprocess.run, ["ip", "netns", "delete", namespace], check=False)
        self._threads[device] = ThreadPoolExecutor(32, initializer=_enter_namespace, initargs=(namespace,))
        self._cleanup.callback(self._threads[device].shutdown, wait=False, cancel_futures=True)

    def _start_air(self) -> None:
        program = self.directory / "air"
        subprocess.run(["cc", "-O2", Path(__file__).with_name("radio_air.c"), "-o", program, "-lm"], check=True)
        taps = [self.submit(device, _open_tap).result() for device in self.devices]
        self._air = self._spawn(
            [program, *map(str, taps)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=taps
        )
        with suppress(PermissionError):  # It needs little CPU time, but promptly.
            os.sched_setscheduler(self._air.pid, os.SCHED_FIFO, os.sched_param(1))
        self.set_channel(self._channel)
        for device, tap in zip(self.devices, taps, strict=True):
            os.close(tap)
            self.configure(device, "link set lo up", f"link set wlan0 address 02:00:00:00:00:{device:02x}")
            self.connect(device)

    def configure(self, device: int, *commands: str) -> None:
        """Run `ip` commands on a device."""
        batch = ["ip", "-n", self._namespace(device), "-batch", "-"]
        subprocess.run(batch, input="\n".join(commands), text=True, check=True)

    def connect(self, device: int) -> None:
        self.configure(
            device,
            "link set wlan0 up",
            f"address replace {SUBNET}.{device}/24 dev wlan0 noprefixroute",
            f"route replace {SUBNET}.0/24 dev wlan0 congctl cubic",
        )

    def disconnect(self, device: int) -> None:
        self.configure(device, "address flush dev wlan0", "link set wlan0 down")

    def set_channel(self, channel: Channel) -> None:
        self._command_air(*astuple(channel))

    def sent_bytes(self) -> int:
        """Return the size of all frames so far, including headers and retransmissions."""
        return self._command_air()

    def wait_for_silence(self, period_s: float = 2.0) -> None:
        def is_silent() -> bool:
            before = self.sent_bytes()
            time.sleep(period_s)
            return self.sent_bytes() - before < period_s * IDLE_BYTES_PER_S

        wait_until(is_silent)

    def _command_air(self, *parameters: float) -> int:
        assert self._air.stdout is not None
        print(" ".join(map(str, parameters)) + "\n", end="", file=self._air.stdin, flush=True)
        return int(self._air.stdout.readline())

    # Programs

    def submit(self, device: int, function: Callable[..., _T], *arguments: object) -> Future[_T]:
        """Call `function` on a thread whose sockets belong to `device`."""
        return self._threads[device].submit(function, *arguments)

    def start(self, device: int, *command: str, stdout: int | None = None, **variables: str) -> subprocess.Popen[str]:
        """Start a program on `device`. Its output goes to the file `logN` in `directory`."""
        homes = dict.fromkeys(
            ("HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME", "XDG_RUNTIME_DIR"), str(self.directory / "home")
        )
        path = f"{self._bins[(device - 1) % len(self._bins)]}:{os.environ['PATH']}"
        with (self.directory / f"log{device}").open("a") as log:
            return self._spawn(
                ["ip", "netns", "exec", self._namespace(device), *command],
                env={**os.environ, **homes, "PATH": path, "OPENBLAS_NUM_THREADS": "1", **variables},
                stdin=subprocess.DEVNULL,
                stdout=stdout or log,
                stderr=log,
            )

    def run(self, device: int, *command: str) -> str:
        """Run a program on `device`, and return its output."""
        process = self.start(device, *command, stdout=subprocess.PIPE)
        output, _ = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0, (self.directory / f"log{device}").read_text()
        return output

    def _spawn(self, command: Sequence[str | Path], **options: Any) -> subprocess.Popen[str]:
        process = self._cleanup.enter_context(subprocess.Popen(command, cwd=self.directory, text=True, **options))
        self._cleanup.callback(process.kill)
        return process

    # Nodes

    def start_node(
        self, device: int, *flags: str, encode_s: float = 0, shape: Sequence[int] = (196, 768), encoder: str = ""
    ) -> None:
        """Start a node that runs `encoder`, a model that sleeps for `encode_s`, or neither."""
        if encode_s:
            encoder = "module:radio_model:Model"
        model = ["--encoder", encoder, "--encoder-threads", "1"] if encoder else ["--no-encoder"]
        command = (
            f"edgecache-node --listen 0.0.0.0:7440 --name d{device} --data-dir data{device} --cluster-key cluster.key "
            "--memory 256MiB --disk 256MiB"
        )
        self.nodes[device] = self.start(
            device, *command.split(), *model, *flags, RADIO_SECONDS=str(encode_s), RADIO_SHAPE="x".join(map(str, shape))
        )

    def start_cluster(self, count: int, *flags: str, encode_s: float = 0, shape: Sequence[int] = (196, 768)) -> None:
        """Start nodes on the first `count` devices, and wait until they have met and timed their models."""
        for device in self.devices[:count]:
            self.start_node(device, *flags, encode_s=encode_s, shape=shape)
        self.wait_for_cluster(has_models=encode_s > 0)

    def wait_for_cluster(self, *, has_models: bool) -> None:
        assert wait_until(self.has_converged), "the nodes have not met"
        for _ in range(WARMUP_ENCODES if has_models else 0):
            calls = [self.request(device, "POST", "/v1/features?source=local", new_image()) for device in self.nodes]
            for call in calls:
                assert call.result().status in (200, 201), call.result()

    def has_converged(self) -> bool:
        return all(self.count_members(device) == len(self.nodes) for device in self.nodes)

    def count_members(self, device: int) -> int:
        """Return how many members `device` considers alive, or 0 if its node does not respond."""
        response = self.request(device, "GET", "/v1/cluster").result()
        members = json.loads(response.body)["members"] if response.status == 200 else []
        return sum(member["state"] == "alive" for member in members)

    def request(
        self, device: int, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> Future[Response]:
        """Send a request to the node of `device`, from that device."""
        return self.submit(device, _request, method, path, body, {**self._authorization, **(headers or {})})

    def encode(self, device: int, image: bytes) -> Response:
        return self.request(device, "POST", "/v1/features", image, {"Content-Type": "image/jpeg"}).result()

    def count_holders(self, digest: str, encoder: str = ENCODER) -> int:
        path = f"/v1/features/{digest}?encoder={encoder}&source=local"
        return sum(self.request(device, "HEAD", path).result().status == 200 for device in self.nodes)

    def count_encodes(self) -> int:
        """Return the number of encodes that have begun, including the canceled ones."""
        return (self.directory / "encodes").stat().st_size


def wait_until(condition: Callable[[], bool], timeout_s: float = TIMEOUT_S) -> bool:
    """Return whether `condition` comes true within `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.5)
    return True


def _enter_namespace(name: str) -> None:
    with Path("/run/netns", name).open() as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {name}")


def _open_tap() -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", b"wlan0", _TAP_WITHOUT_HEADERS))
    return tap


def _request(method: str, path: str, body: bytes | None, headers: Mapping[str, str]) -> Response:
    started = time.monotonic()
    with closing(http.client.HTTPConnection("127.0.0.1", 7440, timeout=TIMEOUT_S)) as connection:
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            data = response.read()
        except OSError as error:
            return Response(0, None, time.monotonic() - started, repr(error).encode())
    return Response(response.status, response.getheader("EdgeCache-Source"), time.monotonic() - started, data)
