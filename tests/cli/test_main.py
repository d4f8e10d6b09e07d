"""Tests for the output, files and exit statuses of the `edgecache` command."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import pty
import re
import ssl
import struct
import subprocess
import sys
import termios
from pathlib import Path
from typing import TYPE_CHECKING, Any

import edgecache
import numpy as np
import pytest
from aiohttp import web
from edgecache.cli.admin.doctor import Check
from edgecache.cli.support.formatting import format_status
from edgecache.common.network.certificates import describe_authority
from edgecache.common.network.cluster_key import read_keys
from edgecache.node.encoders.invalidator import InvalidationResult
from edgecache.protocol.keys import EncoderIdentity, digest_of, format_digest
from safetensors.numpy import load_file

from tests import forks
from tests.tables import for_each

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Run, Serve

PHOTO = b"\xff\xd8\xff a photograph"
ROOT = "memory of camera-1 by edgecache/tiny@1"
DIGEST = format_digest(digest_of(PHOTO))
NOWHERE = "http://127.0.0.1:1"  # Nothing listens on this port.


@pytest.fixture
def photo(tmp_path: Path) -> Path:
    path = tmp_path / "photo.jpg"
    path.write_bytes(PHOTO)
    return path


async def test_put_encodes_an_image_and_prints_its_digest(run: Run, photo: Path) -> None:
    status, output, errors = await run("put", photo)
    assert (status, errors) == (0, "")
    assert output.startswith(f"{DIGEST}  {photo}  4×8 from encoder of camera-1 by edgecache/tiny@1 (int8, cosine 0.99")
    assert "from memory" in (await run("put", photo))[1]


async def test_encode_writes_to_the_given_file(run: Run, photo: Path, tmp_path: Path) -> None:
    for name in ("out.npy", "out.safetensors"):
        assert (await run("encode", photo, "-o", tmp_path / name))[0] == 0
        assert (tmp_path / name).is_file()
    assert np.load(tmp_path / "out.npy").shape == (4, 8)
    assert [array.shape for array in load_file(tmp_path / "out.safetensors").values()] == [(4, 8)]
    second = tmp_path / "second.jpg"
    second.write_bytes(PHOTO + b"2")
    for images in ([photo, second], [tmp_path]):  # two files, and a folder with two
        status, _, errors = await run("encode", *images, "-o", tmp_path / "both.npy")
        assert status == 2
        assert "directory" in errors


async def test_encode_writes_npy_files(run: Run, photo: Path, tmp_path: Path) -> None:
    assert (await run("encode", photo, "-o", tmp_path / "out" / "here"))[0] == 0
    array = np.load(tmp_path / "out" / "here" / "photo.npy")
    assert (array.dtype.name, array.shape) == ("float32", (4, 8))


async def test_get_describes_and_writes_features(run: Run, photo: Path, tmp_path: Path) -> None:
    from safetensors.numpy import load_file

    await run("encode", photo, "-o", tmp_path)
    status, output, _ = await run("get", DIGEST)
    assert (status, output.startswith(f"{DIGEST}  4×8 from memory of camera-1")) == (0, True)
    await run("get", DIGEST, "-o", tmp_path / "got.npy")
    assert np.array_equal(np.load(tmp_path / "got.npy"), np.load(tmp_path / "photo.npy"))
    status, _, errors = await run("get", DIGEST, "00" * 32, "-o", tmp_path / "many")
    assert (status, errors) == (1, f"edgecache: {'00' * 32}: features not found\n")
    assert list(load_file(tmp_path / "many")) == [DIGEST]
    await run("get", DIGEST, "-o", tmp_path / "one.safetensors")
    assert np.array_equal(load_file(tmp_path / "one.safetensors")[DIGEST], np.load(tmp_path / "photo.npy"))


async def test_features_go_to_standard_output_as_npy(run: Run, photo: Path, node: LocalNode) -> None:
    await run("put", photo)
    for command in (["get", DIGEST], ["encode", str(photo)]):
        arguments = [forks.EDGECACHE.python, "-m", "edgecache.cli.main", *command, "-o", "-", "--url", node.url]
        output = await asyncio.to_thread(subprocess.run, arguments, capture_output=True)
        assert output.stdout[:6] == b"\x93NUMPY"
        assert output.returncode == 0


async def test_has_and_rm_set_the_exit_status(run: Run, photo: Path) -> None:
    assert await run("has", DIGEST) == (1, f"{DIGEST}  no\n", "")
    await run("put", photo)
    (other := photo.with_name("other.jpg")).write_bytes(PHOTO + b"2")
    await run("put", other)
    assert await run("has", DIGEST) == (0, f"{DIGEST}  yes  {ROOT}\n", "")
    assert await run("rm", DIGEST) == (0, f"{DIGEST}  forgotten\n", "")
    assert await run("rm", DIGEST) == (1, "", f"edgecache: {DIGEST}: no features to delete\n")
    assert (await run("has", other))[0] == 0


async def test_put_stores_precomputed_features_by_image_or_digest(run: Run, photo: Path, tmp_path: Path) -> None:
    np.save(tmp_path / "mine.npy", np.ones((2, 3), np.float32))
    named = ["--encoder", "mine", "--version", "1"]
    for of in (photo, DIGEST):
        status, output, _ = await run("put", "--features", tmp_path / "mine.npy", *named, of)
        assert (status, output) == (0, f"{DIGEST}  stored on 1 node(s)\n")
    assert (await run("has", DIGEST, *named))[0] == 0
    status, output, _ = await run("invalidate", "--encoder", "mine", "--version", "2")
    assert (status, output.startswith("mine: deleted 1 outdated")) == (0, True)
    status, _, errors = await run("has", DIGEST, *named)
    assert (status, "409" in errors) == (1, True)


async def test_put_stores_precomputed_features_under_a_name_too(run, tmp_path):
    np.save(tmp_path / "mine.npy", np.ones((2, 3), np.float32))
    encoder = ["--encoder", "mine", "--version", "1"]
    status, output, _ = await run("put", "--features", tmp_path / "mine.npy", "--name", "door", *encoder, DIGEST)
    assert (status, output) == (0, f"{DIGEST}  stored on 1 node(s)\nname:door  stored on 1 node(s)\n")
    assert (await run("has", DIGEST, "name:door", *encoder))[0] == 0


async def test_invalidate_explains_a_version_that_no_node_runs(
    run: Run, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    async def invalidate(name: str, version: str, *, immediately: bool, by: str, fence: object) -> InvalidationResult:
        calls.append((name, version, immediately, by))
        return InvalidationResult(version, immediately, 0 if not immediately else 812, {"edgecache/tiny@1": 812})

    monkeypatch.setattr(node.invalidator, "invalidate", invalidate)
    command = ["invalidate", "--encoder", "edgecache/tiny", "--version", "11"]
    status, output, _ = await run(*command)
    assert status == 0
    for parts in (
        "no node runs version 11 yet",
        "edgecache/tiny@1 (812 on this node) remain valid",
        "--now",
    ):
        assert parts in output
    assert json.loads((await run(*command, "--json"))[1])["current"] is False
    status, output, _ = await run(*command, "--now")
    assert (status, output.startswith("edgecache/tiny: deleted 812 outdated feature(s)")) == (0, True)
    assert calls[-1] == ("edgecache/tiny", "11", True, "127.0.0.1 at camera-1")


@pytest.mark.parametrize(
    ("typo", "suggestion"), [("edgecache/tinny", "edgecache/tiny"), ("tiny", "edgecache/tiny"), ("Colors", "colours")]
)
async def test_invalidate_rejects_a_mistyped_encoder_with_suggestions(
    run: Run, node: LocalNode, typo: str, suggestion: str
) -> None:
    node.versions.registry.register(EncoderIdentity.declared("colours", "1"))
    command = ["invalidate", "--encoder", typo, "--version", "2"]
    status, output, errors = await run(*command)
    assert (status, output, errors.count("\n")) == (1, "", 1)
    assert f"did you mean {suggestion}?" in errors
    assert not node.versions.table.current()
    assert not node.versions.table.pending()
    assert (await run(*command, "--new"))[0] == 0
    assert (await run(*command))[0] == 0  # The name is known now.


@pytest.mark.parametrize("is_in_cloud", [True, None])
async def test_invalidate_accepts_an_encoder_known_only_to_the_cloud(
    run: Run, node: LocalNode, monkeypatch: pytest.MonkeyPatch, is_in_cloud: bool | None
) -> None:
    async def fetch_cloud_encoders(name: str | None, version: str | None) -> bool | None:
        if is_in_cloud:
            node.versions.registry.register(EncoderIdentity.declared("edgecache/tinny", "1"))
        return is_in_cloud

    monkeypatch.setattr(node.encoders, "fetch_cloud_encoders", fetch_cloud_encoders)
    assert (await run("invalidate", "--encoder", "edgecache/tinny", "--version", "2"))[0] == 0
    assert node.versions.table.current()["edgecache/tinny"].version == "2"


async def test_json_output_is_machine_readable(run: Run, photo: Path, tmp_path: Path, node: LocalNode) -> None:
    (encoded,) = json.loads((await run("encode", photo, "--json", "-o", tmp_path))[1])
    assert encoded["image"] == str(photo)
    assert encoded["file"] == str(tmp_path / "photo.npy")
    fetched, missing = json.loads((await run("get", DIGEST, "00" * 32, "--json"))[1])
    assert (fetched["found"], fetched["digest"], fetched["source"], fetched["tokens"], fetched["dim"]) == (
        True,
        DIGEST,
        "memory",
        4,
        8,
    )
    assert missing == {"asked": "00" * 32, "found": False}
    (located,) = json.loads((await run("has", DIGEST, "--json"))[1])
    assert (located["found"], located["source"], located["node"]) == (True, "memory", "camera-1")
    assert json.loads((await run("rm", DIGEST, "--json"))[1]) == [{"asked": DIGEST, "forgotten": True}]
    assert json.loads((await run("status", "--json"))[1])["cluster"]["node"]["name"] == "camera-1"
    assert json.loads((await run("peers", "--json"))[1])[0]["id"] == node.id
    result = json.loads((await run("invalidate", "--encoder", "mine", "--version", "1", "--json"))[1])
    assert result == {"encoder": "mine", "version": "1", "forgotten": 0}


async def test_status_and_peers_print_readable_text(cluster, run: Run, node: LocalNode) -> None:
    await cluster.add_dead_peer(node)
    node.membership.all()[0].name = "evil\x1b[31m\r\n\u202ename"  # The handshake would refuse this name.
    node.stats.delegated_out = 7
    status, output, _ = await run("status")
    assert (status, output.splitlines()[1]) == (0, "members   1 alive, 1 dead")
    assert "encoded here 0, by others 7, shared 0" in output
    status, output, _ = await run("peers")
    assert [line.split()[0] for line in output.splitlines()] == [
        "NAME",
        "camera-1",
        "evil\\x1b[31m\\x0d\\x0a\\u202ename",
    ]
    assert "\x1b" not in output


async def test_status_reports_disk_and_cloud(node: LocalNode) -> None:
    disk = {"used_bytes": 2048, "capacity_bytes": 4096, "items": 2}
    cloud = {"hits": 1, "uploads": 3, "queued": 0, "degraded": 0, "trouble": ""}

    def lines(**tiers: dict[str, object]) -> list[str]:
        return format_status(node.status.cluster(), {**node.status.counters(), "tiers": tiers})[4:-4]

    assert lines() == []
    assert lines(disk=disk, cloud=cloud) == [
        "disk      2.0 KiB of 4.0 KiB: 2 features",
        "cloud     3 features uploaded, 0 waiting, 1 found there",
    ]
    assert lines(disk=disk | {"evictions": 7, "protected_bytes": 1024}) == [
        "disk      2.0 KiB of 4.0 KiB: 2 features, 7 evicted; indexed files take 25%"
    ]
    (line,) = lines(cloud=cloud | {"degraded": 1, "trouble": "no such bucket"})
    assert line.startswith("cloud     no such bucket: 3 features")


@pytest.mark.slow
@pytest.mark.parametrize("unbuffered", ["", "1"])
async def test_full_disk_on_stdout_is_reported_in_one_line(
    node: LocalNode, run: Run, monkeypatch: pytest.MonkeyPatch, unbuffered: str
) -> None:
    if unbuffered:
        monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    else:
        monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)  # Even an empty value would start a new interpreter.
    command = f"{forks.EDGECACHE.python} -m edgecache.cli.main status --url {node.url} > /dev/full"
    result = await asyncio.to_thread(subprocess.run, command, shell=True, stderr=subprocess.PIPE, text=True)
    assert (result.returncode, result.stderr) == (2, "edgecache: No space left on device\n")


async def test_options_may_precede_the_command(run: Run) -> None:
    assert json.loads((await run("--json", "peers"))[1])
    assert (await run("--url", NOWHERE, "peers"))[0] == 3


# -- errors -----------------------------------------------------------------------------------------------------


@for_each(
    ("arguments", "message"),
    [
        (["put", "/nowhere/missing.jpg"], "/nowhere/missing.jpg: No such file or directory"),
        (["get", "../../etc/passwd"], "64 hexadecimal digits"),
        (["get", "0" * 63], "64 hexadecimal digits"),
        (["get", "0" * 64, "--encoder", "a b"], "visible ASCII"),
        (["get", "0" * 64, "--url", "ftp://x"], "http://HOST:PORT"),
        (["get", "0" * 64, "--timeout", "0"], "a positive number"),
        (["encode", "a.jpg", "b.jpg", "-o", "-"], "one image"),
        (["put", "--features", "/dev/null", "--encoder", "mine", "--version", "1", "0" * 64], "npy"),
        (["put", "--features", "x.npy", "a", "b"], "requires exactly one"),
        (["invalidate"], "--encoder"),
        (["frobnicate"], "frobnicate"),
    ],
)
async def test_usage_error_prints_one_line_and_exits_2(
    run: Run, arguments: list[str], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    status, output, errors = await run(*arguments)
    assert (status, output, errors.count("\n")) == (2, "", 1)
    assert message in errors


@pytest.mark.parametrize(
    "command", [f"get {'0' * 64}", f"has {'0' * 64}", f"rm {'0' * 64}", "status", "peers", "invalidate --encoder a"]
)
async def test_unreachable_node_prints_one_line_and_exits_3(run: Run, command: str) -> None:
    status, output, errors = await run(*command.split(), "--url", NOWHERE)
    assert (status, output, errors.count("\n")) == (3, "", 1)
    assert NOWHERE in errors


@pytest.mark.parametrize(("ok", "url", "expected"), [(True, "", 0), (None, "", 0), (False, "", 1), (False, NOWHERE, 3)])
async def test_doctor_prints_failures_with_hints(
    run: Run, node: LocalNode, monkeypatch: pytest.MonkeyPatch, ok: bool | None, url: str, expected: int
) -> None:
    async def examine(url, *credentials) -> list[Check]:
        return [Check("first", True, "fine"), Check("second", ok, "so \x1b[31mso", "do this")]

    monkeypatch.setattr("edgecache.cli.admin.doctor.run_checks", examine)
    status, output, _ = await run("doctor", "--url", url or node.url)
    assert status == expected
    mark = {True: "ok   ", None: "--   ", False: "FAIL "}[ok]
    assert output.splitlines() == ["ok    first: fine", f"{mark} second: so \\x1b[31mso", "      do this"]
    checks: Any = json.loads((await run("doctor", "--json", "--url", node.url))[1])
    assert checks[1] == {"name": "second", "ok": ok, "detail": "so \x1b[31mso", "hint": "do this"}


async def test_a_new_key_is_written_once_and_its_token_is_printed_for_curl(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "key"
    status, output, errors = await run("key", "new", file)
    assert (status, errors) == (0, "")
    assert f"edgecache-node --cluster-key {file}" in output
    secret = file.read_text().strip().partition(":")[2]
    key = read_keys(file)[0]
    token = f"{key.token}~{describe_authority(key)}"
    assert await run("key", "token", file) == (0, f"{token}\n", "")
    assert json.loads((await run("key", "token", file, "--json"))[1]) == {"token": token}
    error = f"edgecache: {file}: the file already exists, and a key is never overwritten. Choose another path.\n"
    assert await run("key", "new", file) == (1, "", error)
    assert secret not in output
    assert key.token not in output
    for missing in (("key", "token", tmp_path / "none"), ("key", "new", tmp_path / "no" / "directory")):
        status, output, errors = await run(*missing)
        assert (status, output, errors.count("\n")) == (2, "", 1)


@for_each(
    ("typed", "completed"),
    [
        ("edgecache si", {"similar"}),
        ("edgecache --url x st", {"status"}),
        ("edgecache key ", {"new", "rotate", "retire", "token", "ca"}),
        ("edgecache key new --j", {"--json"}),
        ("edgecache put --ex", {"--exact"}),
        ("edgecache put photos --na", {"--name", "--namespace"}),
        ("edgecache put ", set()),  # then bash completes files
    ],
)
async def test_a_shell_completes_commands_and_options(run: Run, typed: str, completed: set[str]) -> None:
    status, script, _ = await run("completion")
    parts = typed.split(" ")
    shown = f"COMP_WORDS=({' '.join(word or chr(39) * 2 for word in parts)}); COMP_CWORD={len(parts) - 1}; _edgecache"
    command = ["bash", "-c", f'{script}\n{shown}; echo "${{COMPREPLY[@]}}"']
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert (status, result.stderr) == (0, "")
    assert completed <= set(result.stdout.split())
    assert all(word.startswith(parts[-1]) for word in result.stdout.split())
    assert bool(result.stdout.strip()) == bool(completed)


async def test_common_flags_may_precede_a_subcommand(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "key"
    assert await run("key", "--json", "new", file) == (0, json.dumps({"file": str(file)}) + "\n", "")


async def test_key_rotation_takes_two_steps_and_prints_no_secret(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "key"
    await run("key", "new", file)
    (former,) = read_keys(file)
    assert (await run("key", "retire", file))[0] == 2
    status, rotated, _ = await run("key", "rotate", file)
    assert (status, read_keys(file)[1]) == (0, former)
    assert (await run("key", "rotate", file))[0] == 1
    secrets = file.read_text().split()
    status, retired, _ = await run("key", "retire", file)
    assert (status, len(read_keys(file))) == (0, 1)
    assert f"edgecache key retire {file}" in rotated
    assert not any(secret.partition(":")[2] in rotated + retired for secret in secrets)


async def test_a_command_takes_the_key_from_a_flag_or_a_variable(
    run: Run, node: LocalNode, serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web.BaseRequest, "remote", "10.0.0.7")
    file = tmp_path / "key"
    await run("key", "new", file)
    url = str((await serve(node, tokens=[read_keys(file)[0].token])).make_url("/"))
    status, _, errors = await run("peers", "--url", url)
    assert (status, "pass --cluster-key FILE" in errors, "Authorization" in errors) == (1, True, False)
    assert (await run("peers", "--url", url, "--cluster-key", file))[0] == 0
    assert (await run("--cluster-key", file, "peers", "--url", url))[0] == 0
    monkeypatch.setenv("EDGECACHE_CLUSTER_KEY", str(file))
    assert (await run("peers", "--url", url))[0] == 0
    monkeypatch.setenv("EDGECACHE_CLUSTER_KEY", str(tmp_path / "none"))
    assert (await run("peers", "--url", url))[0] == 2
    assert (await run("key", "new", tmp_path / "none"))[0] == 0


# -- top and bench ----------------------------------------------------------------------------------------------


async def test_top_without_a_terminal_prints_one_table(run: Run) -> None:
    status, output, errors = await run("top", "--interval", "0.1")
    assert (status, errors) == (0, "")
    head, row = output.splitlines()
    assert head.split()[:4] == ["NAME", "STATE", "REQ/S", "HIT"]
    assert row.split()[:3] == ["camera-1", "alive", "0"]


async def test_top_fits_the_terminal_and_quits_on_q(node: LocalNode, run: Run) -> None:
    assert (await run("status"))[0] == 0
    controller, device = pty.openpty()
    fcntl.ioctl(device, termios.TIOCSWINSZ, struct.pack("HHHH", 20, 60, 0, 0))
    arguments = ["edgecache", "--url", node.url, "top", "--interval", "0.1"]
    code = f"import sys; from edgecache.cli import start; sys.argv = {arguments!r}; sys.exit(start.client_main())"
    environment = {name: value for name, value in os.environ.items() if name != "COLUMNS"}
    process = await asyncio.create_subprocess_exec(
        forks.EDGECACHE.python, "-c", code, stdin=device, stdout=device, stderr=device, env=environment
    )
    os.close(device)
    shown = b""
    while b"USED" not in shown:
        shown += await asyncio.to_thread(os.read, controller, 4096)
    os.write(controller, b"q")
    assert await process.wait() == 0
    os.close(controller)
    lines = re.sub(rb"\x1b\[[0-9]*[A-Z]", b"", shown).decode().splitlines()
    assert "press q to quit" in lines[0]
    assert max(map(len, lines)) <= 60


async def test_top_json_has_no_rates_for_an_unresponsive_member(cluster, run: Run, node: LocalNode) -> None:
    await cluster.add_dead_peer(node, "gone")
    status, output, _ = await run("top", "--json", "--interval", "0.1")
    result = json.loads(output)
    assert (status, [member["name"] for member in result]) == (0, ["camera-1", "gone"])
    assert (result[0]["requests_per_s"], result[0]["items"]) == (0.0, 0)
    assert (result[1]["requests_per_s"], result[1]["items"], result[1]["used_bytes"]) == (None, None, None)


@pytest.mark.parametrize("interval", ["0", "-1", "nan", "1e9"])
async def test_top_rejects_invalid_interval(run: Run, interval: str) -> None:
    status, _, errors = await run("top", "--interval", interval)
    assert status == 2
    assert "expected 0.1 to 3600 seconds" in errors


async def test_top_and_bench_report_an_unreachable_node(run: Run) -> None:
    for command in ("top", "bench"):
        assert (await run(command, "--url", NOWHERE))[0] == 3


async def test_bench_measures_encodes_and_hits_and_leaves_nothing_behind(run: Run, node: LocalNode) -> None:
    status, output, errors = await run("bench", "--count", "3", "--json")
    assert (status, errors) == (0, "")
    result = json.loads(output)
    assert result["features"] == [4, 8]
    assert {source: row["requests"] for source, row in result["answers"].items()} == {"memory": 12, "encoder": 3}
    assert 0 < result["answers"]["memory"]["p50_ms"] <= result["answers"]["memory"]["p95_ms"]
    assert "no other member" in result["note"]
    assert len(node.store.memory) == 0
    assert len(node.encoder.images) == 4  # This includes one warm-up image.


async def test_bench_stops_encoding_when_its_time_is_up(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgecache.cli.admin.bench.ENCODING_S_MAX", 0)
    status, output, _ = await run("bench", "--json")
    requests = {source: row["requests"] for source, row in json.loads(output)["answers"].items()}
    assert (status, requests) == (0, {"memory": 4, "encoder": 1})


async def test_bench_measures_hits_where_no_encoder_runs(
    bare_node: LocalNode, serve: Serve, run: Run, capfd: pytest.CaptureFixture[str]
) -> None:
    url = str((await serve(bare_node)).make_url("/"))
    status, output, _ = await run("bench", "--count", "2", "--url", url)
    assert status == 0
    assert output.splitlines()[1].split()[:2] == ["memory", "8"]
    assert "no encoder is available" in output
    assert len(bare_node.store.memory) == 0


@pytest.mark.parametrize("count", ["1", "0", "10001"])
async def test_bench_rejects_invalid_count(run: Run, count: str) -> None:
    status, _, errors = await run("bench", "--count", count)
    assert (status, errors) == (2, f"edgecache: count {count}: expected 2 to 10000\n")


async def test_a_namespace_is_read_from_a_file(run: Run, photo: Path, tmp_path: Path) -> None:
    secret = tmp_path / "camera.namespace"
    secret.write_text("the-secret-of-camera-1\n")
    assert (await run("put", photo, "--namespace", secret))[0] == 0
    assert (await run("--namespace", secret, "has", DIGEST))[0] == 0
    assert (await run("has", DIGEST))[0] == 1
    secret.write_text("short\n")
    status, _, errors = await run("has", DIGEST, "--namespace", secret)
    assert (status, errors) == (
        2,
        "edgecache: namespace of 5 characters: expected 16 to 128 visible ASCII characters\n",
    )
    assert "No such file" in (await run("has", DIGEST, "--namespace", tmp_path / "none"))[2]


def test_help_loads_neither_numpy_nor_aiohttp() -> None:
    entry_point = "from edgecache.cli.start import client_main; client_main()"
    command = [sys.executable, "-X", "importtime", "-c", entry_point, "--help"]
    imported = subprocess.run(command, capture_output=True, text=True, check=True).stderr.split()
    assert "edgecache.cli.main" in imported
    assert not {"numpy", "aiohttp"} & set(imported)


async def test_status_names_the_versions_of_live_members(node: LocalNode) -> None:
    cluster = node.status.cluster()
    old = cluster["members"][0] | {"version": "0.1.1"}
    cluster["members"] += [old, {**old, "version": "0.0.9", "state": "dead"}]
    expected = f"edgecache {edgecache.__version__}; other members: 0.1.1 on 1"
    assert expected in format_status(cluster, node.status.counters())


async def test_status_counts_one_feature_in_the_singular(run, tmp_path):
    (tmp_path / "a.jpg").write_text("a")
    await run("put", tmp_path / "a.jpg")
    assert ": 1 feature, " in (await run("status"))[1]


INTERRUPTED_WHILE_BUSY = """
import asyncio, contextlib, signal, sys
from edgecache.cli.main import main
from edgecache.cli.support import node_choice
from edgecache.compat import aio

async def choose_url(arguments):
    with contextlib.suppress(TimeoutError):  # Its cancellation must not hide the interrupt.
        async with aio.timeout(0):
            await asyncio.Event().wait()
    signal.raise_signal(signal.SIGINT)
    print("continued")
    await asyncio.Event().wait()

node_choice.choose_url = choose_url
sys.exit(main(["status"]))
"""


@pytest.mark.slow
def test_ctrl_c_cancels_a_busy_command_at_its_next_await():
    result = subprocess.run([sys.executable, "-c", INTERRUPTED_WHILE_BUSY], capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout, result.stderr) == (130, "continued\n", "")


async def test_key_ca_prints_the_ca_of_each_key_with_a_warning(run, tmp_path) -> None:
    file = tmp_path / "cluster.key"
    await run("key", "new", file)
    first = (await run("key", "ca", file))[1]
    await run("key", "rotate", file)
    status, both, errors = await run("key", "ca", file)
    assert status == 0
    assert "trust store" in both
    assert "trust store" in errors
    assert both.endswith(first[first.index("-----BEGIN") :])
    (tmp_path / "ca.pem").write_text(both)
    assert len(ssl.create_default_context(cafile=tmp_path / "ca.pem").get_ca_certs()) == 2
