"""Builds the C extension if a compiler is available. All other metadata is in `pyproject.toml`."""

import os
import tempfile

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel

NATIVE = Extension(
    "edgecache.protocol._native",
    ["protocol/_native.c"],
    depends=["protocol/_kernels.h", "protocol/_received.h", "protocol/_shared.h"],
    # Fused multiply-add would round differently from numpy and change the features.
    extra_compile_args=["-O3", "-fopenmp-simd", "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math"],
    py_limited_api=True,
    optional=True,
)


# Build outside the source tree. Stale artifacts would end up in later wheels, and those left by `sudo pip install .`
# would block other users' builds.
BUILD_DIRECTORY = tempfile.TemporaryDirectory(prefix="edgecache-build-")


class Wheel(bdist_wheel):
    """Tags the wheel abi3, or as pure Python if the extension was not compiled."""

    def get_tag(self) -> tuple[str, str, str]:
        is_built = any(map(os.path.exists, self.get_finalized_command("build_ext").get_outputs()))
        return super().get_tag() if is_built else ("py3", "none", "any")


setup(
    script_name="setup.py",  # Excludes this file from the package, whose root is this directory.
    ext_modules=[NATIVE],
    cmdclass={"bdist_wheel": Wheel},
    options={
        "bdist_wheel": {"py_limited_api": "cp311"},
        "build": {"build_base": BUILD_DIRECTORY.name},
        "egg_info": {"egg_base": BUILD_DIRECTORY.name},
    },
)
