"""Tests for `edgecache watch --config`."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import ssl
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest
from edgecache.cli.cameras import watch
from edgecache.cli.cameras.watch_config import CAMERAS_MAX, WatchSettings, read_cameras
from edgecache.client.video.capture import camera
from edgecache.protocol.errors import InvalidValue

from tests.certificates import write_certificate
from tests.client.video.films import CORRIDOR, STREET, film
from tests.client.video.web_camera import jpeg, web_camera
from tests.spies import isolate

from ..camera_configs import DEFAULTS, URL, YARD, write_config

if TYPE_CHECKING:
    from tests.fixtures import Run

pytest.importorskip("av")

ROOT = Path(__file__).parents[3]


def test_documented_file_overrides_the_command_line(tmp_path: Path) -> None:
    text = re.search(r"```toml\n(.*?)```", (ROOT / "docs/video.md").read_text(), re.S)[1]
    write_certificate(tmp_path)
    certificate = (tmp_path / "cert.pem").rename(tmp_path / "door.pem")
    assert {each.name: each.settings for each in read_cameras(write_config(tmp_path, text), DEFAULTS)} == {
        "yard": WatchSettings(1, 0.95, True, False),
        "door": WatchSettings(0.5, 0.95, False, False, str(certificate)),
    }


def test_tls_setting_is_inherited_and_takes_a_relative_file(tmp_path: Path) -> None:
    write_certificate(tmp_path)
    values = {"a": "", "b": "tls-verify = 'cert.pem'", "c": "tls_verify = 'No'", "d": "tls_verify = false"}
    text = "tls_verify = true\n" + "".join(YARD.replace("yard", name) + f"{line}\n" for name, line in values.items())
    cameras = read_cameras(write_config(tmp_path, text), DEFAULTS)
    assert [each.settings.tls_verify for each in cameras] == [True, str(tmp_path / "cert.pem"), False, False]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "expected a [cameras.NAME] table"),
        (f"[[cameras]]\nsource = '{URL}'", "expected a [cameras.NAME] table"),
        (f"[cameras.yard]\nsource = {URL}", 'name = "text"'),
        (f"[cameras.yard]\nsource: '{URL}'", "near ':'"),
        (YARD.replace("yard", "'back\u00a0yard'"), "found '\\xa0'"),
        (f"[cameras.yard]\n{URL}", "line 2"),
        (f"[cameras.yard]\nurl = '{URL}'", "camera yard: expected source"),
        (f"[cameras.'{URL}']", "camera 1: expected a name"),
        (YARD.replace("yard", "y" * 65), "1 to 64 printable"),
        (YARD.replace("//", "/"), "neither a file nor a valid URL"),
        (YARD + "password = 'hunter2'", "unknown setting 'password'"),
        (YARD + "fps = 0", "camera yard: fps 0"),
        (YARD + "fps = true", "`fps`"),
        (YARD + "links = true\nwhole-frame = true", "cannot be combined"),
        (YARD + "tls_verify = 'maybe'", "maybe': expected true, false or an existing certificate file"),
        (YARD + "tls_verify = 'cameras.toml'", "expected PEM certificates"),
        (YARD + 'tls_verify = "a\\u0000"', "expected true, false or an existing certificate file"),
        ("promise = 99\n" + YARD, "promise 99"),
        pytest.param("".join(YARD.replace("yard", str(n)) for n in range(CAMERAS_MAX + 1)), "limit is 64", id="many"),
    ],
)
def test_invalid_file_is_explained_without_its_password(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(InvalidValue, match=re.escape(message)) as error:
        read_cameras(write_config(tmp_path, text), DEFAULTS)
    assert "hunter2" not in str(error.value)


async def test_failing_cameras_do_not_affect_the_others(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "BACKOFF_INITIAL_S", 0.02)
    monkeypatch.setattr(watch, "BACKOFF_MAX_S", 0.02)
    monkeypatch.setattr(camera, "BACKOFF_INITIAL_S", 0.02)
    video, out = film(tmp_path / "door.mkv", [CORRIDOR] * 4).read_bytes(), tmp_path / "frames.jsonl"
    videos = iter([video, video, film(tmp_path / "later.mkv", [STREET] * 4).read_bytes()])
    (tmp_path / "broken.mp4").write_text("no video")
    requests = []

    def start_after_the_other_camera(path: str) -> bytes | None:
        requests.append(path)
        return next(videos, None) if len(requests) > 2 and out.read_text().count("\n") >= 2 else None

    async def run_until_six_frames(*tasks: asyncio.Task[int]) -> list[int]:
        while out.read_text().count("\n") < 6:
            await asyncio.wait(tasks, timeout=0.02)
        assert [task.done() for task in tasks] == [False, True, True]  # A URL never ends, even if its video does.
        tasks[0].cancel()
        await asyncio.wait(tasks)
        return [task.result() for task in tasks[1:]]

    isolate(monkeypatch, watch, "asyncio").gather = run_until_six_frames
    with web_camera(start_after_the_other_camera) as url:
        text = f"[cameras]\nyard.source = '{url}'\nhall.source = 'broken.mp4'\ndoor.source = 'door.mkv'"
        status, printed, errors = await run("watch", "--config", write_config(tmp_path, text), "--out", out)
    assert [json.loads(line)["camera"] for line in out.read_text().splitlines()] == ["door"] * 2 + ["yard"] * 4
    assert re.findall(r"\w+: \w+ frames", printed) == ["yard: 4 frames", "hall: no frames", "door: 2 frames"]
    assert all(re.match("edgecache: (yard|hall|door): ", line) for line in errors.splitlines())
    assert (status, errors.count("the stream ended; trying again") > 0, errors.count("hunter2")) == (1, True, 0)
    assert errors.partition("the stream ended")[0].count("trying again") == 1


@pytest.mark.slow
async def test_untrusted_camera_is_reported_once_while_the_others_go_on(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "BACKOFF_INITIAL_S", 0.02)
    monkeypatch.setattr(watch, "BACKOFF_MAX_S", 0.02)
    write_certificate(tmp_path)
    context, out = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tmp_path / "frames.jsonl"
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    paths = []
    monkeypatch.setattr(camera, "Connector", connector := Mock(wraps=camera.Connector))

    async def run_until_retried(*tasks: asyncio.Task[int]) -> list[int]:
        while connector.call_count < 5 or not out.read_text():
            await asyncio.wait(tasks, timeout=0.02)
        assert not any(task.done() for task in tasks)
        return [0]

    isolate(monkeypatch, watch, "asyncio").gather = run_until_retried
    with web_camera(lambda path: paths.append(path) or jpeg(CORRIDOR), tls=context) as url:
        text = f"[cameras]\nyard.source = '{url}/yard'\ndoor.source = '{url}/door'\ndoor.tls_verify = 'cert.pem'"
        _, _, errors = await run("watch", "--config", write_config(tmp_path, text), "--out", out)
    assert {json.loads(line)["camera"] for line in out.read_text().splitlines()} == {"door"}
    assert set(paths) == {"/door"}
    (message,) = [line for line in errors.splitlines() if "yard" in line]
    assert re.search(r"is not trusted: .* Set tls_verify .* or to false; trying again$", message)


@pytest.mark.parametrize("arguments", [[], ["a.mp4", "--config", "a.toml"], ["--config", "a.toml", "--name", "yard"]])
async def test_conflicting_arguments_are_rejected(run: Run, arguments: list[str]) -> None:
    status, _, errors = await run("watch", *arguments)
    assert (status, errors.count("--config")) == (2, 1)


async def test_systemd_unit_does_not_restart_with_an_invalid_file(run: Run, tmp_path: Path) -> None:
    unit = dict(re.findall(r"^(\w+)=(.*)", (ROOT / "packaging/edgecache-cameras.service").read_text(), re.M))
    (tmp_path / unit["LoadCredential"].partition(":")[0]).touch()
    status, _, errors = await run(
        *shlex.split(unit["ExecStart"].replace("${CREDENTIALS_DIRECTORY}", str(tmp_path)))[1:]
    )
    assert status == int(unit["RestartPreventExitStatus"])
    assert "expected a [cameras.NAME] table" in errors
