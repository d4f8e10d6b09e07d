"""The backports give the same results on every Python version."""

import contextlib
import subprocess
from dataclasses import dataclass

import pytest
from edgecache import Source
from edgecache.compat import code_name, object_state, python_command


def test_string_enum_is_formatted_as_its_value():
    assert str(Source.MEMORY) == f"{Source.MEMORY}" == "memory"


def test_code_name_is_qualified_and_ignores_wrapping():
    assert code_name(contextlib.ExitStack.close.__code__) == "ExitStack.close"
    assert code_name(contextlib.contextmanager(print).__code__) == "contextmanager.<locals>.helper"


def test_object_state_includes_slots_and_ignores_overrides():
    @dataclass(slots=True)
    class Base:
        size: int

    @dataclass
    class Options(Base):
        mode: str

        def __getstate__(self):
            return None

    assert object_state(Options(224, "crop")) == ({"mode": "crop"}, {"size": 224})


@pytest.mark.parametrize(("option", "target"), [("-m", "json.tool"), ("-c", "import json.tool; json.tool.main()")])
def test_subprocess_does_not_import_from_the_working_directory(option, target, tmp_path):
    (tmp_path / "json.py").write_text("raise SystemExit(1)")
    command = [*python_command(option, target), "--compact"]
    assert subprocess.check_output(command, input=b"[1, 2]", cwd=tmp_path) == b"[1,2]\n"
