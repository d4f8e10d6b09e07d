from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.prerequisites import report_missing
from tests.system.scenarios.devices import Site


@pytest.fixture(scope="session")
def downloaded_model(tmp_path_factory, dinov2_small):
    directory = tmp_path_factory.mktemp("models")
    download = [Path(sys.executable).with_name("edgecache-encoder"), "download", "dinov2-small", "--to", directory]
    subprocess.run(download, check=True, capture_output=True)
    return directory


@pytest.fixture
def site(lan, tmp_path):
    probe = ["unshare", "--uts", "--mount", "mount", "-t", "tmpfs", "tmpfs", tmp_path]
    if subprocess.run(probe, capture_output=True, check=False).returncode != 0:
        report_missing("namespaces", "This machine cannot give devices their own host names and file systems.")
    site = Site(lan, tmp_path)
    try:
        yield site
    finally:
        site.close()
