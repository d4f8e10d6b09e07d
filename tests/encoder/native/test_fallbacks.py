"""A kernel that is wrong or missing is replaced by the next one, and the user is told."""

import pytest
from edgecache.cli.admin.doctor import check_compiled_code
from edgecache.common.extensions import diagnose_codec, diagnose_extension
from edgecache.encoder.native import kernels

needs_two_kernels = pytest.mark.skipif(len(kernels.NAMES) < 3, reason="needs two compiled kernels")


@pytest.fixture(autouse=True)
def _forget_choice():
    kernels.choose_kernel.cache_clear()
    yield
    kernels.choose_kernel.cache_clear()


@needs_two_kernels
@pytest.mark.parametrize("operation", ["linear", "attend", "resample"])
def test_kernel_with_one_wrong_bit_is_not_used(operation, monkeypatch, caplog):
    correct = getattr(kernels.CompiledKernel, operation)

    def flip_last_bit(kernel, *arguments):
        correct(kernel, *arguments)
        arguments[-1].view("u4")[-1, -1] ^= kernel.name == kernels.NAMES[0]

    monkeypatch.setattr(kernels.CompiledKernel, operation, flip_last_bit)
    assert [kernels.open_kernel().name for _ in range(2)] == [kernels.NAMES[1]] * 2
    assert caplog.text.count(f"the {kernels.NAMES[0]} kernel failed its self-check") == 1


@needs_two_kernels
def test_kernel_that_did_not_compile_is_reported(monkeypatch):
    monkeypatch.setattr(kernels, "_SUPPORTED", {"future": False} | kernels._SUPPORTED)
    _, check = check_compiled_code(None, *kernels.diagnose_kernels())
    assert check.detail == f"the future kernel did not compile, so models run on the slower {kernels.NAMES[0]} kernel"
    assert "newer compiler" in check.hint


def test_missing_extension_is_explained(tmp_path, monkeypatch):
    monkeypatch.delenv("EDGECACHE_NATIVE", raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "unlinked.py").write_text("raise ImportError('undefined symbol: __atomic_load_8')")
    assert diagnose_extension("math", "it is slow") is None
    assert "was not built, so it is slow. To fix this, install a C" in str(diagnose_extension("absent", "it is slow"))
    assert "__atomic_load_8" in diagnose_extension("unlinked", "it is slow").cause
    monkeypatch.setenv("EDGECACHE_NATIVE", "0")
    check, _ = check_compiled_code(diagnose_codec(), "numpy", None)
    assert (check.ok, check.hint) == (None, "unset EDGECACHE_NATIVE")
