"""`make test` and `make test-rest` together run every test once, and import only the files that they run."""

import subprocess
from pathlib import Path

import pytest

from tests import forks

ROOT = Path(__file__).parents[1]
PYTEST = forks.ForkServer("pytest")
PLAIN = "def test_plain(): pass\n"
FILES = {
    "pytest.ini": "[pytest]\naddopts = -m 'not soak'\ntestpaths = tests\nmarkers =\n slow\n smoke\n soak\n",
    "tests/conftest.py": """
from parts import choose_part
def pytest_addoption(parser):
    parser.addoption("--part")
def pytest_configure(config):
    if part := choose_part(config):
        config.pluginmanager.register(part)
""",
    "tests/parts.py": (ROOT / "tests" / "parts.py").read_text(),
    "tests/node/test_unit.py": PLAIN,
    "tests/system/test_slow.py": PLAIN,
    "tests/simulations/checker/test_seeds.py": """
import pytest
@pytest.mark.parametrize("n", [pytest.param(1, marks=pytest.mark.smoke), 2, pytest.param(3, marks=pytest.mark.soak)])
def test_seed(n): pass
""",
}
UNIT = "test_unit.py::test_plain"
SLOW = "test_slow.py::test_plain"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def collect(project, *arguments):
    command = [PYTEST.python, "-m", "pytest", "--collect-only", "--quiet", *arguments]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return {line.rpartition("/")[2] for line in done.stdout.splitlines() if "::" in line}


@pytest.mark.slow
def test_each_test_is_in_one_part(project):
    first = collect(project, "--part=first")
    rest = collect(project, "--part=rest")
    assert first == {UNIT, "test_seeds.py::test_seed[1]"}
    assert rest == {SLOW, "test_seeds.py::test_seed[2]"}
    assert collect(project) == first | rest


def test_slow_marker_moves_one_test_of_a_file_to_the_rest(project):
    (project / "tests/node/test_unit.py").write_text(f"import pytest\n{PLAIN}@pytest.mark.slow\ndef test_long(): pass")
    assert collect(project, "--part=first") == {UNIT, "test_seeds.py::test_seed[1]"}
    assert collect(project, "--part=rest") == {SLOW, "test_seeds.py::test_seed[2]", "test_unit.py::test_long"}


@pytest.mark.parametrize(("part", "file"), [("first", "system/test_slow.py"), ("rest", "node/conftest.py")])
def test_files_of_the_other_part_are_not_imported(project, part, file):
    (project / "tests" / file).write_text("raise ImportError")
    assert len(collect(project, f"--part={part}")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("selection", [["tests/system"], ["-k", "slow"], ["-m", "not smoke"], ["--last-failed"]])
def test_own_selection_picks_from_all_tests(project, selection):
    assert SLOW in collect(project, "--part=first", *selection)


@pytest.mark.parametrize(("part", "folder", "marker"), [("rest", "system", "smoke"), ("first", "node", "slow")])
def test_marker_that_the_other_part_would_miss_is_refused(project, part, folder, marker):
    (project / f"tests/{folder}/test_new.py").write_text(f"import pytest\n@getattr(pytest.mark, '{marker}')\n{PLAIN}")
    with pytest.raises(AssertionError, match="not in a helper"):
        collect(project, f"--part={part}")
