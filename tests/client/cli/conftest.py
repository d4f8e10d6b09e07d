import pytest


@pytest.fixture(autouse=True)
def _own_device_id(tmp_path_factory, monkeypatch):
    """Keep `put --label` from writing an ID to the developer's home directory."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path_factory.mktemp("data")))
