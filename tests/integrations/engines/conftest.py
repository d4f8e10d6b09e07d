import pytest


@pytest.fixture
def states(tmp_path, monkeypatch):
    """The directory in which this test's kiosks save their states."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache/edgecache/models/prefixes"


@pytest.fixture
def batches(monkeypatch):
    """The number of tokens in each batch that llama.cpp has evaluated."""
    import llama_cpp

    sizes = []
    decode = llama_cpp.llama_decode

    def count(context, batch):
        status = decode(context, batch)
        if status == 0:
            sizes.append(batch.n_tokens)
        return status

    monkeypatch.setattr(llama_cpp, "llama_decode", count)
    monkeypatch.setattr(llama_cpp.llama_cpp, "llama_decode", count)
    return sizes
