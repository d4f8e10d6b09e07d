"""The names that the latest release's manual shows still exist."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests import documented_names
from tests.system.releases import PREVIOUS, extract_release


def test_names_in_the_manual_of_the_latest_release_still_exist(tmp_path):
    environment = os.environ | extract_release(PREVIOUS, tmp_path)
    root = Path(environment["PYTHONPATH"], "edgecache")
    pages = [root / "README.md", *(page for page in root.glob("docs/*.md") if page.name != "upgrading.md")]
    manual = "\n".join(page.read_text() for page in pages)
    program = Path(documented_names.__file__).read_text()
    output = subprocess.check_output([sys.executable, "-c", program], env=environment, cwd=tmp_path, text=True)
    released = dict(line.split("\t") for line in output.splitlines())
    assert len(released) > 1000

    lost = released.keys() - dict(documented_names.list_names()).keys()
    assert [name for name in lost if re.search(rf"(?<![\w-]){re.escape(released[name])}(?![\w-])", manual)] == []
