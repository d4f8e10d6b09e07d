"""Output, exit statuses and error messages of the `edgecache-node` process."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from edgecache.compat import parse_toml
from edgecache.simulations.machines.sleeping import MODEL_ENV_VAR

from tests import forks
from tests.seeds import soaked
from tests.system.nodes import CLIENT, MODELLED, NODE, Nodes, RunningNode, photo, until

SIMULATION = "from edgecache.simulations.cli import main; raise SystemExit(main())"


def run(*flags: str) -> subprocess.CompletedProcess[str]:
    command = [forks.EDGECACHE.python, "-c", NODE, *flags]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)


@pytest.mark.parametrize(
    ("flags", "complaint"),
    [
        (["--memory", "5XB"], "--memory: '5XB': expected a size such as 512MiB or 4GiB"),
        (["--memory", "7"], "--memory: '7': at least 1048576 bytes"),
        (["--listen", "7440"], "--listen: '7440': expected HOST:PORT"),
        (["--listen", "127.0.0.1:70000"], "a port from 0 to 65535"),
        (["--replicas", "0"], "--replicas: '0': expected a number from 1 to 16"),
        (["--log-format", "xml"], "--log-format: 'xml': expected text or json"),
        (["--encoder", "nonsense"], "nonsense"),
        (["--encoder", "edgecache/tiny", "--no-encoder"], "--encoder and --no-encoder exclude each other"),
        (["--config", "/nowhere.toml"], "/nowhere.toml"),
        (["--name", "two\nlines"], "expected printable text"),
        (["--nonsense"], "unrecognized arguments: --nonsense"),
    ],
)
def test_invalid_flag_gives_a_one_line_error(flags: list[str], complaint: str, tmp_path: Path) -> None:
    listen = [] if "--listen" in flags else ["--listen", "127.0.0.1:0"]
    result = run(*flags, *listen, "--data-dir", str(tmp_path))
    assert result.returncode == 2
    assert result.stdout == ""
    (line,) = result.stderr.splitlines()
    assert complaint in line


def test_node_reports_an_encoder_that_fails_to_load(nodes: Nodes) -> None:
    node = nodes.start("--encoder", "module:edgecache.node:missing", "--no-mdns")
    refused = node.request("POST", "/v1/features", b"an image")
    assert (refused.status, "retry-after" in refused.headers) == (503, True)
    ready = node.get("/readyz").json()
    assert ready["status"] == "degraded"
    assert ready["parts"]["encoder"].startswith("degraded: encoder module:edgecache.node:missing: ")


def test_copied_data_directory_gets_a_new_node_id(nodes: Nodes, tmp_path: Path) -> None:
    first = nodes.start("--no-encoder", "--data-dir", str(tmp_path / "first"))
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    port = unused_port()
    copy = nodes.start("--no-encoder", "--data-dir", str(tmp_path / "copy"), "--listen", f"127.0.0.1:{port}")
    first.until_members(2)
    assert "from now on" in copy.log.read_text()
    assert copy.terminate() == 0
    assert copy.process.stdout is not None
    assert copy.process.stdout.read() == ""


@pytest.mark.parametrize(("environment", "expected"), [({"PYTHONIOENCODING": "ascii"}, r"K\xfcche"), ({}, "Küche")])
def test_node_name_is_printable_in_any_output_encoding(
    nodes: Nodes, environment: dict[str, str], expected: str
) -> None:
    node = nodes.start("--no-encoder", "--no-mdns", "--name", "Küche", environment=environment)
    result = subprocess.run(
        [forks.EDGECACHE.python, "-c", CLIENT, "peers", "--url", node.url],
        capture_output=True, text=True, timeout=60, check=False, env={**os.environ, **environment},
    )  # fmt: skip
    assert (result.returncode, result.stderr) == (0, "")
    assert f"{expected} (asked)" in result.stdout


@pytest.mark.parametrize("redirected", [">&- 2>&- <&-", "> /dev/full", "| :"])
def test_node_works_with_broken_stdout(redirected: str, tmp_path: Path) -> None:
    port = unused_port()
    flags = [
        "--listen",
        f"127.0.0.1:{port}",
        "--data-dir",
        str(tmp_path / "data"),
        "--no-mdns",
        "--disk",
        "0",
        *MODELLED,
    ]
    shell = ["sh", "-c", f'exec "$@" {redirected}' if "|" not in redirected else f'("$@") {redirected}', "sh"]
    log = tmp_path / "log"
    with log.open("w") as stderr:
        process = subprocess.Popen(
            [*shell, sys.executable, "-c", NODE, *flags],
            stderr=stderr,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
    node = RunningNode(process, f"http://127.0.0.1:{port}", log)
    try:
        until(lambda: is_open(port), "the port is open")
        assert node.request("POST", "/v1/features", photo(1)).status == 200
        assert "Traceback" not in log.read_text()
    finally:
        os.killpg(process.pid, signal.SIGTERM)
        assert process.wait(30) == (0 if "|" not in redirected else -signal.SIGTERM)


def unused_port() -> int:
    """Return the first of two free ports below the ephemeral range, from which concurrent tests get theirs."""
    for port in range(17440, 18440, 2):
        with (
            suppress(OSError),
            socket.create_server(("127.0.0.1", port)),
            socket.create_server(("127.0.0.1", port + 1)),
        ):
            return port
    pytest.fail("no port is free")


def is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("command", [CLIENT, SIMULATION])
@pytest.mark.parametrize("redirected", [">&-", "2>&-", *soaked([">&- 2>&- <&-"])])
def test_a_command_without_standard_streams_leaves_no_traceback(command: str, redirected: str) -> None:
    arguments = ["key", "token", "/nowhere"] if command == CLIENT else ["policies", "--trace", "/nowhere"]
    shell = ["sh", "-c", f'exec "$@" {redirected}', "sh", sys.executable, "-c", command, *arguments]
    result = subprocess.run(shell, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode in (1, 2)
    assert result.stdout == ""  # Errors go only to standard error.
    assert len(result.stderr.splitlines()) == ("2>&-" not in redirected)


@pytest.mark.unforked
def test_in_flight_request_completes_during_shutdown(nodes: Nodes) -> None:
    node = nodes.start(*MODELLED, environment={MODEL_ENV_VAR: "vit-b16:1.5"})
    node.request("POST", "/v1/features", b"to have it loaded")
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(node.request, "POST", "/v1/features", b"an image")
        until(lambda: node.get("/v1/stats").json()["requests"] == 2, "the second request arrives")
        assert node.terminate() == 0
        assert future.result().status == 200


def test_port_in_use_gives_a_one_line_error(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        for flag in ("--listen", "--peer-listen"):
            others = ["--listen", "127.0.0.1:0"] if flag == "--peer-listen" else []
            result = run(flag, f"127.0.0.1:{port}", *others, "--data-dir", str(tmp_path / flag), "--no-encoder")
            assert result.returncode == 1
            assert f"127.0.0.1:{port}: the port is in use" in result.stderr.splitlines()[-1]


def test_a_data_directory_serves_one_node_at_a_time(nodes: Nodes, tmp_path: Path) -> None:
    nodes.start("--data-dir", str(tmp_path / "shared"), "--no-encoder")
    result = run("--data-dir", str(tmp_path / "shared"), "--listen", "127.0.0.1:0")
    assert result.returncode == 2
    assert "is in use by process" in result.stderr.splitlines()[-1]


@pytest.mark.parametrize(("host", "level"), [("0.0.0.0", "WARNING"), ("127.0.0.1", "INFO")])
def test_node_without_a_key_listens_on_loopback_only(nodes: Nodes, host: str, level: str) -> None:
    node = nodes.start("--listen", f"{host}:0", "--no-encoder", "--no-mdns")
    assert node.url.startswith("http://127.0.0.1:")
    assert f"{level} process: listening on loopback only" in node.log.read_text()


@pytest.mark.parametrize("command", ["edgecache", "edgecache-sim", "edgecache-encoder"])
def test_ctrl_c_while_a_command_starts_leaves_no_traceback(command: str) -> None:
    project = parse_toml((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    module, _, main = project["scripts"][command].partition(":")
    start = f"""
import os, sys
from {module} import {main}
class Interrupted:
    def find_spec(self, name, *_):
        os.kill(os.getpid(), {int(signal.SIGINT)})
sys.meta_path.insert(0, Interrupted())
{main}()
"""
    result = subprocess.run([sys.executable, "-c", start], capture_output=True, text=True, timeout=30, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (130, "", "")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_during_startup_exits_cleanly(number: signal.Signals) -> None:
    start = f"""
import os
from edgecache.node.cli import node_main
import edgecache.node.daemon.user_settings.config
edgecache.node.daemon.user_settings.config.load = lambda *_: os.kill(os.getpid(), {int(number)}) or os.read(0, 1)
node_main()
"""
    result = subprocess.run(
        [sys.executable, "-c", start], capture_output=True, text=True, timeout=30, check=False, stdin=subprocess.DEVNULL
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def test_flags_win_over_variables_and_variables_over_the_file(nodes: Nodes, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('memory = "2MiB"\nreplicas = 3\npeer-listen = "127.0.0.1:0"\nno_encoder = true\n')
    node = nodes.start(
        "--config", str(file), "--memory", "4MiB", "--no-mdns",
        environment={"EDGECACHE_MEMORY": "3MiB", "EDGECACHE_REPLICAS": "4"},
    )  # fmt: skip
    cluster = node.get("/v1/cluster").json()
    assert cluster["node"]["capacity_bytes"] == 4 * 1024**2
    assert cluster["ring"]["copies"] == 4
    assert cluster["node"]["encoder"] is None


def test_restart_keeps_the_node_id_and_changes_the_boot_id(nodes: Nodes, tmp_path: Path) -> None:
    flags = ("--data-dir", str(tmp_path / "kept"), "--no-encoder", "--no-mdns")
    first = nodes.start(*flags)
    before = first.get("/v1/cluster").json()["node"]
    first.kill()
    after = nodes.start(*flags).get("/v1/cluster").json()["node"]
    assert after["id"] == before["id"]
    assert after["boot"] > before["boot"]


def test_seeds_work_without_mdns_and_are_persisted(nodes: Nodes) -> None:
    first = nodes.start("--no-encoder", "--no-mdns", "--peer-listen", "127.0.0.1:0")
    seed = first.get("/v1/cluster").json()["node"]["peer"]
    second = nodes.start("--no-encoder", "--no-mdns", "--seed", seed)
    third = nodes.start("--no-encoder", "--no-mdns", "--seed", seed)
    for node in (first, second, third):
        node.until_members(3)
    peers_file = nodes.directory / "n3" / "peers.json"
    until(lambda: peers_file.exists() and peers_file.read_text().count('"boot"') == 2, f"two peers in {peers_file}")
    third.kill()
    restarted = nodes.start("--no-encoder", "--no-mdns", "--name", "n3", "--data-dir", str(nodes.directory / "n3"))
    restarted.until_members(3)


def test_ipv6_nodes_advertise_reachable_urls(nodes: Nodes) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    flags = ("--no-encoder", "--no-mdns", "--listen", "[::1]:0", "--peer-listen", "[::1]:0")
    first = nodes.start(*flags)
    second = nodes.start(*flags, "--seed", first.peer)
    second.until_members(2)
    urls = {member["http"] for member in second.get("/v1/cluster").json()["members"]}
    assert urls == {first.url, second.url}
    assert first.url.startswith("http://[::1]:")
    assert f"'n1' at {first.peer} is alive" in second.log.read_text()


def test_json_log_format(nodes: Nodes) -> None:
    node = nodes.start("--log-format", "json", "--no-encoder", "--no-mdns")
    events = [json.loads(line) for line in node.log.read_text().splitlines()]
    assert {"time", "level", "logger", "message"} <= events[0].keys()
