"""The development tools match the project: the constraints and the layout of the tests."""

import re
from pathlib import Path

from edgecache.compat import parse_toml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
MAKEFILE = (ROOT / "Makefile").read_text().replace("\\\n", "")
PYPROJECT = parse_toml((ROOT / "pyproject.toml").read_text())
CONSTRAINED_PLATFORM = {"python_version": "3.11", "platform_system": "Linux", "platform_machine": "x86_64"}


def list_requirements(lines):
    for requirement in map(Requirement, lines):
        if requirement.name == "edgecache":
            for extra in requirement.extras:
                yield from list_requirements(PYPROJECT["project"]["optional-dependencies"][extra])
        elif not requirement.marker or requirement.marker.evaluate(CONSTRAINED_PLATFORM):
            yield requirement


def test_constraints_pin_every_development_requirement():
    lines = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
    assert [line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.]+", line)] == []
    pins = {canonicalize_name(name): version for name, version in (line.split("==") for line in lines)}
    torch = re.search(r"^TORCH := (.*)", MAKEFILE, re.M)[1]
    for requirement in list_requirements([*PYPROJECT["project"]["dependencies"], "edgecache[dev]", torch]):
        assert pins[canonicalize_name(requirement.name)] in requirement.specifier, requirement


def test_no_test_file_is_imported():
    """Searching the text also finds the imports of programs that tests run in subprocesses."""
    pattern = re.compile(r"\b(?:from|import) (?:tests\b|\.)[\w.]*(?: import (?:\([^)]*|[\w, ]*))?\btest_\w+")
    paths = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")]
    imports = [(path, found) for path in paths for found in pattern.findall(path.read_text())]
    assert imports == [], "Move what the files share into a helper module."
