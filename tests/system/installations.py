"""Installs the package with some of its extras in a new environment."""

import os
import platform
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

ROOT = Path(__file__).parents[2]
PHOTOS = ROOT / "docs" / "photos"
MAKE_VARIABLES = dict(re.findall(r"^(\w+) := (.*)", (ROOT / "Makefile").read_text(), re.M))
ISOLATED = {"PYTHONPATH": "", "PYTHONNOUSERSITE": "1"}
LOOPBACK = ("--no-mdns", "--peer-listen", "127.0.0.1:0")


class Installation:
    """A virtual environment, whose commands run in the current directory."""

    def __init__(self, directory, nodes):
        self.commands, self.nodes = directory / "bin", nodes
        subprocess.run([sys.executable, "-m", "venv", directory], check=True)

    def attempt(self, command, *arguments):
        words = [self.commands / command, *arguments]
        return subprocess.run(words, env=os.environ | ISOLATED, capture_output=True, text=True, check=False)

    def run(self, command, *arguments):
        result = self.attempt(command, *arguments)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def install_cpu_builds(self, packages):
        """Install `packages` as the Makefile does, without the CUDA libraries that PyPI's builds bring."""
        install = ("pip", "install", "--no-compile", "--no-deps")
        if self.attempt(*install, *(f"{package}+cpu" for package in packages)).returncode == 0:
            return
        result = self.attempt(*install, *packages, "--index-url", MAKE_VARIABLES["TORCH_INDEX"])
        if result.returncode != 0:
            pytest.skip(f"the CPU builds of {packages} are unavailable: {result.stderr.splitlines()[-1]}")
        # If PyTorch's index is unreachable, pip takes PyPI's builds from any extra index that it is configured to use.
        if (sys.platform, platform.machine()) == ("linux", "x86_64"):
            if self.run("pip", "freeze").count("+cpu") < len(packages):
                pytest.skip(f"the CPU builds of {packages} are unavailable")

    def start_node(self, *flags, environment=None):
        executable = self.commands / "edgecache-node"
        return self.nodes.start(*LOOPBACK, *flags, executable=executable, environment=ISOLATED | (environment or {}))

    def encode(self, encoder, image=PHOTOS / "coffee.jpg"):
        """Return the features of `image` from a new node."""
        node = self.start_node("--encoder", encoder)
        self.run("edgecache", "--url", node.url, "--timeout", "600", "encode", image, "-o", "features.npy")
        assert node.terminate() == 0
        features = np.load("features.npy")
        assert features.std() > 0
        return features
