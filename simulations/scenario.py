"""Scenarios, which define the devices, network, workload and faults of a simulation."""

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

HEADER_BYTES = 192  # The payload header size for a short encoder name, such as the modeled encoder's.
DEVICES_MAX = MEMBERS_MAX
SEED_MAX = 2**53 - 1  # The largest integer that JSON and table readers represent exactly.
SIZE_MAX = 2**50  # The largest memory or disk capacity, in bytes.
REPLICAS_MAX = 16
HOURS_MAX = 24.0 * 366
_MIB = 1024**2


@dataclass(frozen=True)
class Scenario:
    """All inputs of a run: the same scenario gives the same result."""

    name: str = "custom"
    about: str = ""
    workload: str = "retail"
    """A key of `WORKLOADS`, or the path of a request log."""
    parameters: Mapping[str, Any] = field(default_factory=dict)
    """Parameters of the workload."""
    devices: int = 8
    hours: float = 24.0
    """The duration of the workload. A log may end earlier."""
    seed: int = 1
    device: str = "rpi5"
    device_numbers: Mapping[str, float] = field(default_factory=dict)
    """Measurements that override those in the device profile."""
    helper: str = ""
    """The profile of an extra device that sends no requests and encodes for the others. Empty means no helper."""
    no_encoder: bool = False
    """Whether only the helper has an encoder."""
    model: str = "vit-b16"
    link: str = "wifi"
    """The network between the devices."""
    uplink: str = "wan"
    """The site's connection to the cloud."""
    cloud: bool = False
    """Whether the nodes have a cloud tier. The cloud inference baseline is reported either way."""
    memory_bytes: int = 0
    """The memory tier's capacity per device. 0 selects the profile's default."""
    disk_bytes: int = 0
    """The disk tier's capacity per device. 0 disables the tier."""
    policy: str = POLICY_USUAL
    replicas: int = 2
    image_bytes: int = 120_000
    """The upload size of an image, unless a log provides it. The default is a 640 × 480 JPEG."""
    faults: tuple[str, ...] = ()

    def checked(self) -> Scenario:
        """Validate the scenario and return it. Raises `InvalidValue` for the first invalid setting."""
        model_named(self.model)
        measured(device_named(self.device), self.model, self.device_numbers)
        if self.helper:
            device_named(self.helper)
        elif self.no_encoder:
            raise InvalidValue(f"no_encoder requires a helper; choose from {', '.join(DEVICES)}")
        link_named(self.link)
        link_named(self.uplink)
        for fault in self.faults:
            if fault not in FAULTS:
                raise InvalidValue(f"unknown fault {fault!r}; choose from {', '.join(FAULTS)}{nearest(fault, FAULTS)}")
        if self.policy not in POLICIES:
            raise InvalidValue(
                f"unknown policy {self.policy!r}; choose from {', '.join(POLICIES)}{nearest(self.policy, POLICIES)}"
            )
        if self.is_log:
            if self.parameters:
                raise InvalidValue(f"a log takes no workload parameters; remove {next(iter(self.parameters))!r}")
        else:
            workload(self.workload, self.parameters)
        _between("devices", self.devices, 1, DEVICES_MAX - bool(self.helper))
        _between("replicas", self.replicas, 1, REPLICAS_MAX)
        _between("image_bytes", self.image_bytes, 1, IMAGE_BYTES_MAX)
        _between("seed", self.seed, 0, SEED_MAX)
        if not 0 < self.hours <= HOURS_MAX:
            raise InvalidValue(f"hours = {self.hours:g}: expected more than 0 and at most {HOURS_MAX:g}")
        smallest = entry_bytes(self.model)
        for tier, size in (("memory", self.memory_bytes), ("disk", self.disk_bytes)):
            if size and size < smallest:
                raise InvalidValue(f"{tier} of {size} bytes is too small: one entry needs {smallest}")
            if size > SIZE_MAX:
                raise InvalidValue(f"{tier} of {size} bytes is too large: the limit is {SIZE_MAX}")
        return self

    @property
    def is_log(self) -> bool:
        """Whether the workload is a log file."""
        return is_path(self.workload)

    @property
    def memory(self) -> int:
        """The effective capacity of each device's memory tier, in bytes."""
        return self.memory_bytes or self.profile.memory_bytes

    @property
    def nodes(self) -> int:
        """The number of nodes, including the helper."""
        return self.devices + bool(self.helper)

    def profile_of(self, index: int) -> Device:
        """Return the hardware profile of device `index`. The helper has the last index."""
        return self.profile if index < self.devices else device_named(self.helper)

    @property
    def profile(self) -> Device:
        """The devices' hardware profile, with `device_numbers` applied."""
        device = device_named(self.device)
        return measured(device, self.model, self.device_numbers) if self.device_numbers else device


def entry_bytes(model: str) -> int:
    """Return the cache space that one image's features from `model` occupy, including overhead."""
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
            Scenario("street", "cameras along a street track vehicles", "street", devices=10, hours=12, link="lan",
                     uplink="4g", memory_bytes=_SMALL),
            Scenario("kiosks", "a fleet of kiosks shows images from a catalog", "kiosks", devices=16, hours=12,
                     device="x86-mini-pc", link="lan", cloud=True, memory_bytes=128 * _MIB),
            Scenario("drones", "drones survey adjacent strips of ground", "drones", devices=6, hours=4,
                     device="jetson-orin-nano", link="5g", uplink="5g", memory_bytes=512 * _MIB),
            Scenario("video", "cameras that encode a frame only when something has changed", "video",
                     {"frames_per_s": 5.0}, devices=8, hours=0.5, model="vit-s16", memory_bytes=_SMALL),
            Scenario("cameras", "a site's cameras, whose scenes recur by the hour", "cameras", devices=6, hours=12,
                     device="x86-mini-pc", link="lan", memory_bytes=128 * _MIB),
            Scenario("chat", "users chat about images with a vision-language model", "chat", devices=6, hours=8,
                     device="x86-mini-pc", model="smolvlm-256m", memory_bytes=128 * _MIB),
            Scenario("flash-crowd", "a mid-run traffic spike for the same five images", "flash-crowd",
                     devices=16, hours=4, device="rpi5", cloud=True, memory_bytes=_SMALL),
            Scenario("jetson", "one Jetson encodes for eight slow cameras", "cameras", devices=8,
                     hours=4, helper="jetson-orin-nano", memory_bytes=_SMALL),
            Scenario("churn", "a device crashes and restarts every few minutes", "kiosks", devices=10, hours=4,
                     device="rpi5", memory_bytes=_SMALL, faults=("churn",)),
            Scenario("partition", "the network splits in half twice", "kiosks", devices=10, hours=2,
                     device="rpi5", memory_bytes=_SMALL, faults=("partition",)),
            Scenario("slow-device", "one device has 300 ms of extra latency", "kiosks", devices=10, hours=2,
                     device="rpi5", memory_bytes=_SMALL, faults=("slow-device",)),
            Scenario("cloud-outage", "the cloud is unreachable for a third of the run", "retail", devices=8, hours=6,
                     cloud=True, memory_bytes=_SMALL, faults=("cloud-outage",)),
            Scenario("rolling-upgrade", "devices upgrade their encoder one at a time", "retail",
                     devices=8, hours=6, memory_bytes=_SMALL, faults=("rolling-upgrade",)),
        )
    }
)  # fmt: skip


def scenario_named(text: str, changes: Mapping[str, Any]) -> Scenario:
    """Load a built-in scenario or a `.toml` file and apply `overrides`. Raises `InvalidValue` if either is invalid."""
    if text.lower().endswith(".toml"):
        scenario = _from_file(Path(text))
    elif text in SCENARIOS:
        scenario = SCENARIOS[text]
    else:
        raise InvalidValue(
            f"unknown scenario {text!r}; choose from {', '.join(SCENARIOS)}, or FILE.toml{nearest(text, SCENARIOS)}"
        )
    return changed(scenario, changes)


def preset(name: object) -> Scenario:
    """Return the built-in scenario `name`. Raises `InvalidValue` if it is unknown."""
    if not isinstance(name, str) or name not in SCENARIOS:
        raise InvalidValue(f"unknown scenario {name!r}; choose from {', '.join(SCENARIOS)}{nearest(name, SCENARIOS)}")
    return SCENARIOS[name]


def changed(scenario: Scenario, changes: Mapping[str, Any]) -> Scenario:
    """Return a validated copy of `scenario` with settings from a TOML file or the command line applied.

    Raises `InvalidValue` for an unknown key or an invalid value.
    """
    parsed: dict[str, Any] = {}
    parameters = dict(scenario.parameters)
    # Apply the workload first, because other keys may be its parameters.
    for key, value in sorted(changes.items(), key=lambda change: change[0] != "workload"):
        if key == "workload" and isinstance(value, Mapping):
            parameters = {name: setting for name, setting in value.items() if name != "kind"}
            parsed["workload"] = _text("workload.kind", value.get("kind", scenario.workload))
        elif key == "workload":
            parsed["workload"], parameters = _text(key, value), {}
        elif key == "device":
            table = value if isinstance(value, Mapping) else {"kind": value}
            parsed["device"] = _text(key, table.get("kind", scenario.device))
            parsed["device_numbers"] = {
                name: _number(name, setting) for name, setting in table.items() if name != "kind"
            }
        elif key in ("overlap", *_parameters_of(parsed.get("workload", scenario.workload))):
            parameters[key] = value
        elif key in _READERS:
            name, parse = _READERS[key]
            parsed[name] = parse(key, value)
        else:
            raise InvalidValue(
                f"{key}: unknown setting; choose from {', '.join(sorted(_SETTINGS))}{nearest(key, _SETTINGS)}"
            )
    return replace(scenario, parameters=parameters, **parsed).checked()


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
    """Parse the helper's profile name, mapping "none" to an empty string."""
    return "" if value == "none" else _text(key, value)


def _whole(key: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidValue(f"{key} = {value!r}: expected an integer")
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
        raise InvalidValue(f"{key} = {value!r}: expected a positive size such as 128MiB")
    return size


def _size(key: str, value: object) -> int:
    """Parse a non-negative byte count, given as an integer or as text such as "512MiB"."""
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
