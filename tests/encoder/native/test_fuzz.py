"""Runs the fuzzer briefly, and for longer under the sanitizers."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig

import numpy as np
import pytest
from edgecache.encoder.native import kernels
from edgecache.encoder.native.layers import Linear, Precision, Transform

from tests.encoder.native import builds, fuzz
from tests.encoder.native.models import digest_model, noise, save_model

pytestmark = pytest.mark.skipif(kernels.NAMES == ("numpy",), reason="the C extension is not built")


@pytest.mark.slow
def test_damaged_files_are_repaired_or_rejected(tmp_path):
    assert fuzz.fuzz_files(tmp_path, 8).keys() == {"loaded", "rejected"}


def test_arbitrary_calls_run_or_are_refused():
    assert fuzz.fuzz_calls(60).keys() == {"ran", "refused"}


def test_resizing_refuses_pixels_outside_the_image():
    assert fuzz.fuzz_resizing(60).keys() == {"inside", "outside"}


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_fuzzing_finds_no_memory_errors_or_undefined_behavior(tmp_path):
    environment = {
        "LD_PRELOAD": builds.find_library("gcc", "libasan.so"),
        "ASAN_OPTIONS": "detect_leaks=0",
        "PYTHONMALLOC": "malloc",
    }
    flags = ["-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-shared", "-fPIC"]
    extension = builds.build(
        "gcc", builds.SOURCES / "module.c", tmp_path / "_vit.so", *flags, "-I" + sysconfig.get_path("include")
    )
    command = [sys.executable, "-m", fuzz.__name__, tmp_path, "100", extension]
    outcomes = json.loads(subprocess.check_output(command, env=os.environ | environment, cwd=builds.SOURCES.parents[2]))
    assert all(outcomes[name] > 100 for name in ("loaded", "rejected", "ran", "refused", "inside", "outside"))


@pytest.mark.soak
def test_threads_do_not_race(tmp_path):
    builds.find_library("gcc", "libtsan.so")
    server = builds.build("gcc", builds.SERVER, tmp_path / "serve", "-O1", "-g", "-fsanitize=thread")
    model = save_model(tmp_path, dim=200)
    with builds.serve(server, kernels.NAMES[0], "3") as kernel:
        assert digest_model(model, kernel) == digest_model(model, kernels.open_kernel())


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.skipif("avx2" not in kernels.NAMES, reason="needs AVX2")
@pytest.mark.parametrize(("sanitizers", "library"), [("thread", "libtsan.so"), ("address,undefined", "libasan.so")])
def test_emulated_amx_has_no_races_or_memory_errors(tmp_path, sanitizers, library):
    """Sanitizers cannot see what the real instructions load and store, so this matters on a CPU with AMX too."""
    builds.find_library("gcc", library)
    flags = ["-O1", "-g", f"-fsanitize={sanitizers}", "-fno-sanitize-recover=all", "-include", builds.AMX_EMULATOR]
    server = builds.build("gcc", builds.SERVER, tmp_path / "serve", *flags, kernels="amx")
    model = save_model(tmp_path, dim=200)
    with builds.serve(server, "amx", "3") as kernel:
        assert digest_model(model, kernel) == digest_model(model, kernels.open_kernel())
        # The model is too small for threads to divide the rows of a layer or the queries of a head.
        kernel.attend(Precision.INT16, 2, noise(0, 150, 3 * 40), noise(1, 150, 40))
        for precision in (Precision.INT8, Precision.INT16):
            layer = Linear(130, 270, precision, Transform(), is_residual=True)
            kernel.linear(layer, np.zeros(layer.packed_bytes, np.uint8), noise(0, 150, 130), noise(1, 150, 270))
