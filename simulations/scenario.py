"""A scenario: devices, their network, their requests and their faults."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

from ..common.command_line import nearest
from ..common.text_files import read_toml
from ..node.eviction.policies import POLICIES, POLICY_USUAL
from ..node.members.membership import MEMBERS_MAX
from ..node.setting_values import parse_size
from ..node.store.memory.memory import ENTRY_OVERHEAD_BYTES
from ..protocol.errors import InvalidValue
from ..protocol.payload import Codec
from .faults import FAULTS
from .machines.devices import DEVICES, Device, device_named, measured, model_named
from .machines.links import link_named
from .tables import is_path
from .workloads.catalogue import WORKLOADS, workload
from .workloads.log import IMAGE_BYTES_MAX

HEADER_BYTES = 192  # of a payload, if the encoder's name is as short as a modelled one's
DEVICES_MAX = MEMBERS_MAX
SEED_MAX = 2**53 - 1  # the largest that JSON and table readers keep exact
SIZE_MAX = 2**50  # bytes of a memory or disk
REPLICAS_MAX = 16
HOURS_MAX = 24.0 * 366
_MIB = 1024**2


@dataclass(frozen=True)
class Scenario:
    """All inputs of a run: the same scenario gives the same result."""

    name: str = "custom"
    about: str = ""
    workload: str = "retail"
    """A name from workloads/catalogue.py, or the path of a log."""
    parameters: Mapping[str, Any] = field(default_factory=dict)
    """Parameters of the workload."""
    devices: int = 8
    hours: float = 24.0
    """Duration of the requests; a log may end earlier."""
    seed: int = 1
    device: str = "rpi5"
    device_numbers: Mapping[str, float] = field(default_factory=dict)
    """Measured numbers of your own devices, instead of those in machines/devices.py."""
    helper: str = ""
    """The kind of one more device, which asks for nothing and encodes for the others; none if empty."""
    no_encoder: bool = False
    """Whether the devices cannot encode, so that only the helper does."""
    model: str = "vit-b16"
    link: str = "wifi"
    """The devices' network."""
    uplink: str = "wan"
    """The site's connection to the cloud."""
    cloud: bool = False
    """Whether there is a cloud tier; the comparison with encoding in the cloud is always made."""
    memory_bytes: int = 0
    """Bytes for features on each device; 0 for the device's usual share."""
    disk_bytes: int = 0
    """Bytes of disk for features; 0 for no disk."""
    policy: str = POLICY_USUAL
    replicas: int = 2
    image_bytes: int = 120_000
    """Size of an image sent to the cloud, unless a log gives each: a JPEG of 640 × 480."""
    faults: tuple[str, ...] = ()

    def checked(self) -> Scenario:
        """This scenario, if it can run; InvalidValue names the problem."""
        model_named(self.model)
        measured(device_named(self.device), self.model, self.device_numbers)
        if self.helper:
            device_named(self.helper)
        elif self.no_encoder:
            raise InvalidValue(f"no_encoder: nobody encodes without a helper; choose from {', '.join(DEVICES)}")
        link_named(self.link)
        link_named(self.uplink)
        for fault in self.faults:
            if fault not in FAULTS:
                raise InvalidValue(
                    f"there is no fault {fault!r}; choose from {', '.join(FAULTS)}{nearest(fault, FAULTS)}"
                )
        if self.policy not in POLICIES:
            raise InvalidValue(
                f"there is no policy {self.policy!r}; choose from {', '.join(POLICIES)}{nearest(self.policy, POLICIES)}"
            )
        if self.is_log:
            if self.parameters:
                raise InvalidValue(f"a log has no parameters such as {next(iter(self.parameters))!r}")
        else:
            workload(self.workload, self.parameters)
        _between("devices", self.devices, 1, DEVICES_MAX - bool(self.helper))
        _between("replicas", self.replicas, 1, REPLICAS_MAX)
        _between("image_bytes", self.image_bytes, 1, IMAGE_BYTES_MAX)
        _between("seed", self.seed, 0, SEED_MAX)
        if not 0 < self.hours <= HOURS_MAX:
            raise InvalidValue(f"hours = {self.hours:g}: expected more than 0 and at most {HOURS_MAX:g}")
        smallest = entry_bytes(self.model)
        for what, size in (("memory", self.memory_bytes), ("disk", self.disk_bytes)):
            if size and size < smallest:
                raise InvalidValue(f"{what} of {size} bytes: the features of one image have {smallest}")
            if size > SIZE_MAX:
                raise InvalidValue(f"{what} of {size} bytes: at most {SIZE_MAX}")
        return self

    @property
    def is_log(self) -> bool:
        """Whether the workload is a log file."""
        return is_path(self.workload)

    @property
    def memory(self) -> int:
        """Bytes for features on each device."""
        return self.memory_bytes or self.profile.memory_bytes

    @property
    def nodes(self) -> int:
        """The number of its devices, the helper included."""
        return self.devices + bool(self.helper)

    def profile_of(self, index: int) -> Device:
        """The kind of the device with that index; the helper comes last."""
        return self.profile if index < self.devices else device_named(self.helper)

    @property
    def profile(self) -> Device:
        """The kind of its devices, with your own numbers if given."""
        device = device_named(self.device)
        return measured(device, self.model, self.device_numbers) if self.device_numbers else device


def entry_bytes(model: str) -> int:
    """The store's bytes for one image's features."""
    tokens, dim = model_named(model)
    return HEADER_BYTES + Codec.INT8.body_bytes(tokens, dim) + ENTRY_OVERHEAD_BYTES


_SMALL = 64 * _MIB
SCENARIOS: Mapping[str, Scenario] = MappingProxyType(
    {
        scenario.name: scenario
        for scenario in (
            Scenario("retail", "a shop floor of Raspberry Pis: product photographs and recurring scenes", "retail",
                     cloud=True, memory_bytes=_SMALL),
            Scenario("warehouse", "robots on the same routes", "warehouse", devices=12, hours=8,
                     device="jetson-orin-nano", memory_bytes=_SMALL),
            Scenario("street", "cameras along a street hand vehicles on", "street", devices=10, hours=12, link="lan",
                     uplink="4g", memory_bytes=_SMALL),
            Scenario("kiosks", "a fleet of kiosks shows pictures from a catalogue", "kiosks", devices=16, hours=12,
                     device="x86-mini-pc", link="lan", cloud=True, memory_bytes=128 * _MIB),
            Scenario("drones", "drones survey neighbouring strips of ground", "drones", devices=6, hours=4,
                     device="jetson-orin-nano", link="5g", uplink="5g", memory_bytes=512 * _MIB),
            Scenario("video", "cameras that encode a frame only where something has changed", "video",
                     {"frames_per_s": 5.0}, devices=8, hours=0.5, model="vit-s16", memory_bytes=_SMALL),
            Scenario("cameras", "a site's cameras, whose scenes recur by the hour", "cameras", devices=6, hours=12,
                     device="x86-mini-pc", link="lan", memory_bytes=128 * _MIB),
            Scenario("chat", "people talk with a vision-language model about pictures", "chat", devices=6, hours=8,
                     device="x86-mini-pc", model="smolvlm-256m", memory_bytes=128 * _MIB),
            Scenario("flash-crowd", "in the middle of the day everybody asks for the same five pictures", "flash-crowd",
                     devices=16, hours=4, device="rpi5", cloud=True, memory_bytes=_SMALL),
            Scenario("jetson", "one Jetson encodes for eight cameras, which are slow at it", "cameras", devices=8,
                     hours=4, helper="jetson-orin-nano", memory_bytes=_SMALL),
            Scenario("churn", "devices die and come back, every few minutes another", "kiosks", devices=10, hours=4,
                     device="rpi5", memory_bytes=_SMALL, faults=("churn",)),
            Scenario("partition", "the network falls into two halves for a while, twice", "kiosks", devices=10, hours=2,
                     device="rpi5", memory_bytes=_SMALL, faults=("partition",)),
            Scenario("slow-device", "one device is 300 ms slow", "kiosks", devices=10, hours=2,
                     device="rpi5", memory_bytes=_SMALL, faults=("slow-device",)),
            Scenario("cloud-outage", "the cloud is out of reach for a third of the run", "retail", devices=8, hours=6,
                     cloud=True, memory_bytes=_SMALL, faults=("cloud-outage",)),
            Scenario("rolling-upgrade", "one device after the other gets a new version of the encoder", "retail",
                     devices=8, hours=6, memory_bytes=_SMALL, faults=("rolling-upgrade",)),
        )
    }
)  # fmt: skip


def scenario_named(text: str, changes: Mapping[str, Any]) -> Scenario:
    """The scenario of that name or `.toml` file, with `changes` to its fields; InvalidValue."""
    if text.lower().endswith(".toml"):
        scenario = _from_file(Path(text))
    elif text in SCENARIOS:
        scenario = SCENARIOS[text]
    else:
        raise InvalidValue(
            f"there is no scenario {text!r}; choose from {', '.join(SCENARIOS)}, or FILE.toml{nearest(text, SCENARIOS)}"
        )
    return changed(scenario, changes)


def preset(name: object) -> Scenario:
    """One of SCENARIOS; InvalidValue lists them."""
    if not isinstance(name, str) or name not in SCENARIOS:
        raise InvalidValue(
            f"there is no scenario {name!r}; choose from {', '.join(SCENARIOS)}{nearest(name, SCENARIOS)}"
        )
    return SCENARIOS[name]


def changed(scenario: Scenario, changes: Mapping[str, Any]) -> Scenario:
    """`scenario` with other values, typed as in a file or on a command line; InvalidValue."""
    read: dict[str, Any] = {}
    parameters = dict(scenario.parameters)
    # The workload first: other keys may be its parameters.
    for key, value in sorted(changes.items(), key=lambda change: change[0] != "workload"):
        if key == "workload" and isinstance(value, Mapping):
            parameters = {name: given for name, given in value.items() if name != "kind"}
            read["workload"] = _text("workload.kind", value.get("kind", scenario.workload))
        elif key == "workload":
            read["workload"], parameters = _text(key, value), {}
        elif key == "device":
            table = value if isinstance(value, Mapping) else {"kind": value}
            read["device"] = _text(key, table.get("kind", scenario.device))
            read["device_numbers"] = {name: _number(name, given) for name, given in table.items() if name != "kind"}
        elif key in ("overlap", *_parameters_of(read.get("workload", scenario.workload))):
            parameters[key] = value
        elif key in _READERS:
            name, reader = _READERS[key]
            read[name] = reader(key, value)
        else:
            raise InvalidValue(
                f"{key}: no such setting; there are {', '.join(sorted(_SETTINGS))}{nearest(key, _SETTINGS)}"
            )
    return replace(scenario, parameters=parameters, **read).checked()


def _from_file(path: Path) -> Scenario:
    table = read_toml(path)
    try:
        base = preset(table.pop("scenario")) if "scenario" in table else Scenario()
        return changed(replace(base, name=path.stem), table)
    except InvalidValue as error:
        raise InvalidValue(f"{path}: {error}") from None


def _parameters_of(name: str) -> list[str]:
    return [parameter.name for parameter in fields(WORKLOADS[name])] if name in WORKLOADS else []


def _between(what: str, value: int, least: int, most: int) -> None:
    if not least <= value <= most:
        raise InvalidValue(f"{what} = {value}: expected {least} to {most}")


def _text(key: str, value: object) -> str:
    if not isinstance(value, str) or not value:
        raise InvalidValue(f"{key} = {value!r}: expected a name")
    return value


def _helper(key: str, value: object) -> str:
    return "" if value == "none" else _text(key, value)


def _whole(key: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidValue(f"{key} = {value!r}: expected a whole number")
    return value


def _number(key: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise InvalidValue(f"{key} = {value!r}: expected a number")
    return float(value)


def _flag(key: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise InvalidValue(f"{key} = {value!r}: expected true or false")
    return value


def _memory(key: str, value: object) -> int:
    size = _size(key, value)
    if size <= 0:
        raise InvalidValue(f"{key} = {value!r}: a device without memory holds nothing")
    return size


def _size(key: str, value: object) -> int:
    if not isinstance(value, str):
        size = _whole(key, value)
    else:
        try:
            size = parse_size(value)
        except InvalidValue as error:
            raise InvalidValue(f"{key}: {error}") from None
    if size < 0:
        raise InvalidValue(f"{key} = {value!r}: expected a size such as 512MiB")
    return size


def _names(key: str, value: object) -> tuple[str, ...]:
    if not isinstance(value, list):
        raise InvalidValue(f"{key} = {value!r}: expected a list of names")
    return tuple(_text(key, name) for name in value)


_READERS = {
    "about": ("about", _text),
    "devices": ("devices", _whole),
    "hours": ("hours", _number),
    "seed": ("seed", _whole),
    "helper": ("helper", _helper),
    "no_encoder": ("no_encoder", _flag),
    "model": ("model", _text),
    "link": ("link", _text),
    "uplink": ("uplink", _text),
    "cloud": ("cloud", _flag),
    "memory": ("memory_bytes", _memory),
    "disk": ("disk_bytes", _size),
    "policy": ("policy", _text),
    "replicas": ("replicas", _whole),
    "image_bytes": ("image_bytes", _whole),
    "faults": ("faults", _names),
}
_SETTINGS = ("device", "workload", *_READERS)
