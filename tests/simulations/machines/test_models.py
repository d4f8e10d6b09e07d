"""`--model` with a user's own model, and the warning for a model whose time is unknown."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations import cli
from edgecache.simulations.machines.devices import DEVICES
from edgecache.simulations.machines.models import UNKNOWN_TIME, get_model
from edgecache.simulations.replay import fit_to_log, is_time_unknown
from edgecache.simulations.scenario import load_scenario

DINOV2_SMALL = {"model_type": "dinov2", "hidden_size": 384, "num_attention_heads": 6, "image_size": 518}
SHELF = "int8:./shelf"
COMMANDS = ["cluster", "plan --p95-ms 9000 --seeds 1 --uplink wan", "sweep grid.toml --out out.csv --jobs 1"]


def save(config, side=224):
    Path("shelf/config.json").write_text(json.dumps(config))
    Path("shelf/preprocessor_config.json").write_text(json.dumps({"size": side, "crop_size": side}))


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("shelf").mkdir()
    save(DINOV2_SMALL, 112)
    Path("log.csv").write_text("time,device,image,encoder\n0,a,x,int8:shelf@local\n2,a,x,int8:shelf@local\n")
    Path("grid.toml").write_text("grid.seed = [1]")


@pytest.mark.parametrize("output", ["", "?output=pooled"])
def test_settings_of_a_preset_give_its_size_and_time(output):
    save(DINOV2_SMALL)
    assert get_model(SHELF + output) == get_model(f"dinov2-small{output}")._replace(relative_work=1.0)


def test_time_follows_the_arithmetic():
    save({"model_type": "vit"})
    model = get_model(SHELF)
    assert model.shape == (197, 768)
    assert model.relative_work == pytest.approx(17.56 / 6.12, rel=0.005)  # in billions of multiplications


@pytest.mark.parametrize("device", DEVICES)
def test_own_model_runs_on_the_cpu_of_devices_and_helpers(device):
    Path("fleet.toml").write_text(f'model = "{SHELF}"\ndevice = "{device}"\nhelper = "{device}"')
    scenario = load_scenario("fleet.toml", {})
    assert scenario.model_profile.shape == (65, 384)
    expected_s = 0.234 * DEVICES[device].encode_s["dinov2-small"]
    for profile in (scenario.profile, scenario.profile_of(scenario.devices)):
        assert profile.encode_s[scenario.timed_model] == pytest.approx(expected_s, rel=0.01)
        assert profile.lanes(scenario.timed_model) == 4


def test_measured_time_wins_and_scales_the_helper():
    scenario = load_scenario("retail", {"model": SHELF, "device": {"encode_ms": 238}, "helper": "x86-mini-pc"})
    assert scenario.profile.describe(scenario.timed_model)["encode_ms"]["kind"] == "measured"
    assert scenario.profile.encode_s[scenario.timed_model] == 0.238
    assert scenario.profile_of(scenario.devices).encode_s[scenario.timed_model] == pytest.approx(0.102)


@pytest.mark.parametrize(
    ("model", "config", "message"),
    [
        ("int8:org/name", {}, "expected a directory"),
        ("onnx:shelf.onnx", {}, "only int8:DIRECTORY"),
        (SHELF, {"model_type": "resnet"}, "'resnet'"),
        (SHELF, [], "config.json"),
        (SHELF, {"model_type": "vit", "num_attention_heads": None}, "NoneType"),
        (f"{SHELF}?output=projected", {"model_type": "vit"}, "no projection"),
        (f"{SHELF}?output=projected", {"model_type": "clip", "projection_dim": -1}, "width of -1"),
    ],
)
def test_refusal_names_its_cause_and_the_way_to_measure(model, config, message):
    save(config)
    with pytest.raises(InvalidValue, match=f"{message}.*edgecache-encoder bench"):
        get_model(model)


def test_image_size_is_not_guessed():
    Path("shelf/preprocessor_config.json").unlink()
    with pytest.raises(InvalidValue, match="lacks preprocessor_config"):
        get_model(SHELF)


def test_report_calls_the_time_an_estimate_and_needs_no_extra():
    program = (
        "import sys; sys.modules.update(dict.fromkeys(['PIL', 'huggingface_hub', 'torch', 'transformers']));"
        "from edgecache.simulations.cli import main; sys.exit(main())"
    )
    flags = f"cluster --workload log.csv --model {SHELF} --profile rpi4 --quiet".split()
    output = subprocess.check_output([sys.executable, "-c", program, *flags], text=True)
    assert "rpi4, estimated for the recipe fast on the CPU: inference 66.3 ms;" in output
    assert UNKNOWN_TIME not in output


@pytest.mark.parametrize("command", COMMANDS)
def test_unknown_time_is_beside_the_verdict(command, capsys):
    assert cli.main(shlex.split(f"{command} --workload log.csv --model 25KB --quiet")) == 0
    *others, warning, _verdict = capsys.readouterr().out.splitlines()
    assert "--encode-ms" in warning
    assert "--model int8:DIRECTORY" in warning
    assert UNKNOWN_TIME not in "".join(others)


@pytest.mark.parametrize(
    ("scenario", "settings", "expected"),
    [
        ("retail", {}, False),
        ("retail", {"model": "25KB"}, True),
        ("retail", {"model": "25KB", "device": {"encode_ms": 80}}, False),
        ("retail", {"workload": "log.csv"}, True),
        ("retail", {"workload": "log.csv", "model": "vit-b16"}, False),
        ("grid.toml", {}, True),
        ("grid.toml", {"model": SHELF}, False),
    ],
)
def test_time_is_unknown_only_if_nobody_chose_it(scenario, settings, expected):
    assert is_time_unknown(fit_to_log(load_scenario(scenario, settings))) == expected
