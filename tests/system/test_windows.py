"""The Windows build of CPython installs edgecache under Wine, and uses a Linux node. See `make test-windows`."""

import json
import os
import shutil
import socket
import subprocess
from pathlib import Path

import pytest
from edgecache.common.network.cluster_key import create_key_file
from PIL import Image

from tests.system.nodes import CLIENT, MODELLED, photo

PYTHON = os.environ.get("WINDOWS_PYTHON")
pytestmark = [
    pytest.mark.soak,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="run make test-windows"),
]

# The command, with the spelling of paths that release 0.6.0 had.
OLD_CLIENT = f"""
import os, pathlib
from edgecache.cli.indexing import file_labels
file_labels.quote_path = lambda path: pathlib.Path(os.path.abspath(path)).as_uri().removeprefix("file://")
{CLIENT}
"""
DRIVE, SHARE = "C:", r"\\nas\photos"


class Windows:
    def __init__(self, home):
        self.roots = {DRIVE: home / "drive_c", SHARE: home / "dosdevices/unc/nas/photos"}
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "LANG": "C.UTF-8",
            "OPENBLAS_NUM_THREADS": "1",
            "PYTHONPATH": r"C:\installed",
            "WINEDEBUG": "-all",
            # Microsoft's C runtime, which comes with this Python, has limits that Wine's lacks.
            "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=;ucrtbase=n,b",
            "WINEPATH": r"C:\python\Library\bin",
            "WINEPREFIX": str(home),
        }

    def control(self, *command):
        subprocess.run(command, env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)

    def python(self, *arguments, status=0, stdin="", **variables):
        command, environment = ["wine", r"C:\python\python.exe", *arguments], self.environment | variables
        result = subprocess.run(
            command, cwd=self.roots[DRIVE], env=environment, input=stdin, capture_output=True, encoding="utf-8"
        )
        assert result.returncode == status, result.stderr
        return result.stderr if status else result.stdout

    def edgecache(self, *arguments, **options):
        return self.python("-c", CLIENT, *arguments, **options)

    def list_paths(self):
        return sorted(
            label["path"] for entry in json.loads(self.edgecache("ls", "--json")) for label in entry["labels"]
        )


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    windows = Windows(tmp_path_factory.mktemp("wine"))
    windows.control("wineserver", "--persistent")
    try:
        windows.control("wine", "winecfg", "-v", "win10")
        drive = windows.roots[DRIVE]
        (drive / "python").symlink_to(PYTHON)
        unused = shutil.ignore_patterns(".*", "__pycache__", "*.so", "tests", "benchmarks", "docs")
        shutil.copytree(Path(__file__).parents[2], drive / "clone", ignore=unused)
        offline = "--no-index", "--no-deps", "--no-build-isolation", "--no-compile", "--disable-pip-version-check"
        windows.python("-m", "pip", "install", *offline, "--target", r"C:\installed", r"C:\clone")
        create_key_file(drive / "cluster.key")
        yield windows
    finally:
        windows.control("wineserver", "--kill")


@pytest.fixture
def windows(installed, nodes):
    node = nodes.start("--cluster-key", str(installed.roots[DRIVE] / "cluster.key"), "--no-mdns", *MODELLED)
    installed.environment |= {"EDGECACHE_URL": node.url, "EDGECACHE_CLUSTER_KEY": r"C:\cluster.key"}
    return installed


def create_album(folder, *names):
    folder.mkdir(parents=True)
    for seed, name in enumerate(names):
        (folder / name).write_bytes(photo(seed))
    return folder


@pytest.mark.parametrize("root", [DRIVE, SHARE])
def test_file_has_one_label_however_it_is_typed(windows, root):
    album, typed = create_album(windows.roots[root] / "Été", "A.jpg", "b.jpg"), rf"{root}\Été"
    windows.edgecache("put", "--label", typed.upper())
    windows.edgecache("put", "--label", rf"{typed}\A.jpg".lower().replace("\\", "/"))
    assert windows.list_paths() == [rf"{typed}\A.jpg", rf"{typed}\b.jpg"]
    (album / "b.jpg").unlink()
    windows.edgecache("put", "--label", "--prune", typed.lower())
    assert windows.list_paths() == [rf"{typed}\A.jpg"]
    shutil.rmtree(album)
    assert "--yes" in windows.edgecache("put", "--label", "--prune", typed.upper(), status=1)
    windows.edgecache("put", "--label", "--prune", "--yes", typed.upper())
    assert windows.list_paths() == []


@pytest.mark.parametrize("root", [DRIVE, SHARE])
def test_labels_of_0_6_0_lead_to_their_files_and_are_pruned(windows, root):
    album, typed = create_album(windows.roots[root] / "Old", "a.jpg", "edited.jpg", "gone.jpg"), rf"{root}\Old"
    create_album(windows.roots[root] / "Older", "a.jpg")
    for folders in ([typed, f"{typed}er"], [typed.swapcase()]):
        windows.python("-c", OLD_CLIENT, "put", "--label", *folders)
    count_files = "import os, sys; print(sum(map(os.path.isfile, sys.argv[1:])))"
    assert int(windows.python("-c", count_files, *windows.list_paths())) == 7
    (album / "gone.jpg").unlink()
    (album / "edited.jpg").write_bytes(photo(9))
    windows.edgecache("put", "--label", "--prune", typed)
    assert windows.list_paths() == [rf"{typed}\a.jpg", rf"{typed}\edited.jpg", rf"{typed}er\a.jpg"]


@pytest.mark.parametrize("zone", ["PST8", "JST-9"])
def test_photographs_from_1970_and_before_are_listed_and_filtered(windows, zone):
    album = create_album(windows.roots[DRIVE] / zone, "scan.jpg")
    os.utime(album / "scan.jpg", (-1e8, -1e8))
    for year in (1965, 1970):
        exif = Image.Exif()
        exif[0x0132] = f"{year}:01:01 00:00:00"
        Image.new("RGB", (8, 8)).save(album / f"{year}.jpg", exif=exif)
    windows.edgecache("put", "--label", zone, TZ=zone)
    assert windows.edgecache("ls", "--until", "1970-01-01T12:00", TZ=zone).count(".jpg 19") == 3


def test_wildcards_and_the_home_are_expanded_and_pipes_carry_utf_8(windows):
    home = windows.python("-c", "import pathlib; print(pathlib.Path.home().as_posix())").strip()
    create_album(windows.roots[DRIVE] / home.removeprefix("C:/") / "Trip [1]", "東京.jpg", "b.jpg", "c.png")
    windows.edgecache("put", "--label", "~/Trip [1]/*.jpg", "--exclude", "b*")
    (line,) = windows.edgecache("ls").splitlines()
    assert "東京.jpg" in line
    assert "yes" in windows.edgecache("has", "-", stdin=line)
    assert "大阪*.jpg: No such file" in windows.edgecache("put", "大阪*.jpg", status=2)


def test_refused_connection_has_a_remedy(windows):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        errors = windows.edgecache("status", "--url", f"127.0.0.1:{closed.getsockname()[1]}", status=3)
    assert "Connection refused; " in errors
