"""Follows the guides on a server and two cameras, and then keeps going as their owner would.

After each step, the results are complete and from the intended model, or else the command has failed and said why.
"""

from __future__ import annotations

import signal

import pytest

from tests.system.nodes import until
from tests.system.scenarios.devices import finish, guide, models_in, private_node_example, read_lines
from tests.system.scenarios.models import FACES, PRODUCTS, SECONDS_VARIABLE

from .helpers import node_with, start_fleet

pytestmark = pytest.mark.timeout(600)
KEY = "--cluster-key cluster.key"

PROGRAM = """
import glob, sys, time
import edgecache, numpy

@edgecache.cached(name="my-model", version=sys.argv[1])
def embed(path):
    time.sleep(0.06)
    return numpy.full(8, int(sys.argv[1]), "float32")

for path in glob.glob("photos/all/*.jpg"):
    assert embed(path)[0] == int(sys.argv[1])
print(edgecache.cache_info(embed).misses)
"""


def assert_all_hits(devices, folder, count, model):
    for device in devices:
        assert models_in(device.succeed(f"edgecache has {folder}").stdout) == [model] * count, device.name


def put_during_restart(device, arguments, restarted, command=None, **how):
    """Restart a node after the first results of `put`, and return the finished command with all its output."""
    put = device.spawn(f"edgecache put {arguments}")
    first = read_lines(put, 2)
    restarted.restart_node(command, **how)
    done = finish(put)
    done.stdout = first + done.stdout
    return done


def test_command_keeps_its_model_while_its_node_restarts(high_priority, site):
    server, camera = start_fleet(site, node_with(PRODUCTS), node_with(FACES))
    folder = site.add_photos("all", 24)
    done = put_during_restart(camera, f"--label {folder} {KEY}", camera, how=signal.SIGKILL, downtime_s=1.0)
    assert (done.returncode, models_in(done.stdout)) == (0, ["faces@1"] * 24), done.stderr
    assert_all_hits([camera], folder, 24, "faces@1")
    elsewhere = server.run(f"edgecache has {folder}/0000.jpg")
    assert (elsewhere.returncode, "--encoder faces" in elsewhere.stderr) == (1, True)
    assert all(row["requests_per_s"] is not None for row in camera.json("edgecache top --interval 0.1"))


@pytest.mark.soak
@pytest.mark.parametrize("key", [KEY, ""], ids=["with the key", "without the key"])
def test_each_device_restarts_during_a_long_command(site, key):
    devices = start_fleet(site, node_with(PRODUCTS), *[node_with("--no-encoder")] * 2, is_aged=True)
    for restarted in devices:
        for how in (signal.SIGTERM, signal.SIGKILL):
            folder = site.add_photos(f"{restarted.name}-{how}", 30)
            done = put_during_restart(devices[1], f"--label {folder} {key}", restarted, how=how, downtime_s=2.0)
            assert (done.returncode, models_in(done.stdout)) == (0, ["products@1"] * 30), done.stderr
            for device in devices:
                device.wait_for_members(3)
            assert_all_hits(devices, folder, 30, "products@1")


@pytest.mark.soak
def test_slow_model_is_waited_for_without_a_key(site):
    server, camera = start_fleet(site, node_with(PRODUCTS), node_with(FACES))
    camera.succeed(f"edgecache put {site.add_photos('all', 1)}")
    camera.environment[SECONDS_VARIABLE] = "2.2"
    camera.restart_node()
    camera.wait_for_members(2)
    done = camera.succeed(f"edgecache put --label {site.add_photos('all', 16)}")
    assert models_in(done.stdout) == ["faces@1"] * 17
    assert server.json("edgecache status")["stats"]["encodes"] == 0


@pytest.mark.soak
def test_default_model_changes(site):
    server, camera, other = start_fleet(site, node_with(FACES), *[node_with("--no-encoder")] * 2, is_aged=True)
    folder = site.add_photos("all", 40)
    done = put_during_restart(camera, f"--label {folder}", server, node_with(PRODUCTS))
    assert (done.returncode, set(models_in(done.stdout))) == (1, {"faces@1"})
    assert "products@1" in done.stderr
    assert "faces@1" in done.stderr

    first = f"{folder}/0000.jpg"
    for command in ("get", "has"):
        done = other.run(f"edgecache {command} {first}")
        assert (done.returncode, "--encoder faces" in done.stderr) == (1, True)
    assert models_in(camera.succeed(f"edgecache put --label {folder}").stdout) == ["products@1"] * 40
    assert_all_hits([server, camera, other], folder, 40, "products@1")
    assert "products@1" in other.succeed(f"edgecache similar {first}").stderr

    other.restart_node(node_with(FACES))
    other.wait_for_members(3)
    done = other.succeed("edgecache similar --text a photo of a bird")
    assert (len(done.stdout.splitlines()), "products@1" in done.stderr) == (10, True)
    done = other.run("edgecache doctor")
    assert (done.returncode, "FAIL  shared model" in done.stdout) == (1, True)


@pytest.mark.soak
def test_three_versions_of_a_function_roll_out(site):
    devices = start_fleet(site, *[guide("functions.md", "edgecache-node")] * 3, is_aged=True)
    server, camera, other = devices
    site.add_photos("all", 5)

    def misses(device, version):
        device.write("program.py", PROGRAM)
        return int(device.succeed(f"python program.py {version}").stdout)

    assert [misses(camera, 1), misses(other, 1), misses(camera, 2), misses(other, 1)] == [5, 0, 5, 0]
    other.stop_node()
    free_version_1 = guide("functions.md", "edgecache clear")
    server.succeed(f"{free_version_1} --yes")
    other.start_node()
    other.wait_for_members(3)
    assert [misses(camera, 3), misses(other, 3), misses(other, 2)] == [5, 0, 0]
    assert {entry["version"][0] for entry in other.json("edgecache ls") if entry["encoder"] != "archive"} == {"2", "3"}
    server.succeed(f"{free_version_1.replace('--version 1', '--version 2')} --yes")
    for device in devices:
        device.restart_node()
    assert [misses(server, 4), misses(camera, 4), misses(other, 3)] == [5, 0, 0]

    server.succeed("edgecache invalidate --encoder function:my-model --version 4")
    remedy = "edgecache invalidate --encoder function:my-model --version 5"
    assert remedy in camera.succeed("python program.py 5").stderr
    assert remedy in camera.succeed("edgecache status").stdout
    camera.succeed(remedy)
    assert [misses(camera, 5), misses(other, 5)] == [5, 0]
    assert "health    ok" in camera.succeed("edgecache status").stdout


@pytest.mark.soak
def test_disks_fill_up(site):
    devices = start_fleet(site, node_with(PRODUCTS), node_with("--no-encoder"), node_with("--no-encoder"))
    camera = devices[1]
    ballast = [device.fill_disk() for device in devices]
    folder = site.add_photos("all", 20)
    assert models_in(camera.succeed(f"edgecache put --label {folder}").stdout) == ["products@1"] * 20
    assert_all_hits(devices, folder, 20, "products@1")
    until(lambda: "degraded" in devices[0].succeed("edgecache status").stdout, "status reports the disk")
    done = camera.run(f"edgecache encode {folder} -o features")
    assert (done.returncode != 0, "No space left" in done.stderr) == (True, True)
    done = camera.run("edgecache clear --encoder products --version 1 --yes")
    assert done.returncode == 0 or "free some space" in done.stderr.lower()
    for file in ballast:
        file.unlink()
    camera.succeed("edgecache clear --encoder products --version 1 --yes")
    for device in devices:
        device.restart_node()
    camera.wait_for_members(3)
    assert models_in(camera.run(f"edgecache has {folder}").stdout) == []


@pytest.mark.soak
def test_laptop_without_the_key(site):
    server, _ = start_fleet(site, node_with(PRODUCTS), node_with(FACES))
    laptop = site.add("laptop")
    done = laptop.run(f"edgecache put docs/photos/coffee.jpg --url {server.address}")
    assert (done.returncode, "--cluster-key FILE" in done.stderr, "Authorization" in done.stderr) == (1, True, False)
    laptop.write("example.py", private_node_example())
    done = laptop.succeed("python example.py")
    assert (done.stdout.count("computing"), "private edgecache node" in done.stderr) == (1, True)
    assert laptop.succeed("python example.py").stdout.count("computing") == 0
    assert server.json("edgecache ls") == []


@pytest.mark.soak
def test_plain_nodes_index_photographs_while_each_restarts(site, downloaded_model):
    site.models = downloaded_model
    devices = start_fleet(site, *[node_with("")] * 3)
    devices[0].write("program.py", PROGRAM)
    site.add_photos("all", 2)
    devices[0].succeed("python program.py 1")
    assert not any("loaded" in device.log.read_text() for device in devices)
    for restarted in devices:
        folder = site.add_photos(restarted.name, 30)
        done = put_during_restart(devices[1], f"--label {folder}", restarted, downtime_s=2.0)
        assert (done.returncode, models_in(done.stdout)) == (0, ["dinov2-small@1"] * 30), done.stderr
        for device in devices:
            device.wait_for_members(3)
        assert_all_hits(devices, folder, 30, "dinov2-small@1")


@pytest.mark.soak
def test_plain_camera_keeps_the_model_of_a_server_that_is_away(site):
    server, camera = start_fleet(site, node_with(PRODUCTS), node_with(""))
    assert models_in(camera.succeed(f"edgecache put {site.add_photos('first', 2)}").stdout) == ["products@1"] * 2
    server.stop_node()
    camera.restart_node()
    folder = site.add_photos("second", 2)
    done = camera.run(f"edgecache put {folder} --timeout 10")
    assert (done.returncode, done.stdout, "products@1" in done.stderr) == (1, "", True)
    server.start_node()
    camera.wait_for_members(2)
    probe = site.add_photos("probe", 1)
    until(lambda: camera.run(f"edgecache put {probe}").returncode == 0, "the server to offer its model")
    assert models_in(camera.succeed(f"edgecache put {folder}").stdout) == ["products@1"] * 2
