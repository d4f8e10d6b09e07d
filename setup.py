"""Builds the C extensions if a compiler is available. All other metadata is in `pyproject.toml`."""

import os
import sys
import tempfile
from glob import glob

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel

# Fused multiply-add would round differently from numpy and change the features.
FLAGS = ["-O3", "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math"]
# The stable ABI gained the buffer protocol in Python 3.11, so 3.10 needs a build of its own.
IS_ABI3 = sys.version_info >= (3, 11)
MACROS = [("Py_LIMITED_API", "0x030b0000")] if IS_ABI3 else []
NATIVE = Extension(
    "edgecache.protocol._native",
    ["protocol/_native.c"],
    depends=sorted(glob("protocol/*.h")),
    extra_compile_args=[*FLAGS, "-fopenmp-simd"],
    define_macros=MACROS,
    py_limited_api=IS_ABI3,
    optional=True,
)
VIT = Extension(
    "edgecache.encoder.native._vit",
    sorted(glob("encoder/native/c/*.c")),
    depends=sorted(glob("encoder/native/c/*.h")),
    extra_compile_args=[*FLAGS, "-pthread", "-fvisibility=hidden", "-fno-strict-aliasing", "-g0"],
    extra_link_args=["-pthread"],
    define_macros=MACROS,
    py_limited_api=IS_ABI3,
    optional=True,
)


# Build outside the source tree. Stale artifacts would end up in later wheels, and those left by `sudo pip install .`
# would block other users' builds.
BUILD_DIRECTORY = tempfile.TemporaryDirectory(prefix="edgecache-build-")


class Wheel(bdist_wheel):
    """Tags the wheel as pure Python if no extension was compiled."""

    def get_tag(self) -> tuple[str, str, str]:
        is_built = any(map(os.path.exists, self.get_finalized_command("build_ext").get_outputs()))
        return super().get_tag() if is_built else ("py3", "none", "any")


setup(
    script_name="setup.py",  # Excludes this file from the package, whose root is this directory.
    ext_modules=[NATIVE, VIT],
    cmdclass={"bdist_wheel": Wheel},
    options={
        "bdist_wheel": {"py_limited_api": "cp311"} if IS_ABI3 else {},
        "build_ext": {"parallel": 2},
        "build": {"build_base": BUILD_DIRECTORY.name},
        "egg_info": {"egg_base": BUILD_DIRECTORY.name},
    },
)
