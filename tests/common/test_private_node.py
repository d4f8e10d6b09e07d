"""How a client learns that its user has a regular node."""

from edgecache.common import private_node
from edgecache.common.private_node import has_regular_node, record_regular_node


def test_regular_node_counts_for_as_long_as_its_directory_exists(tmp_path, monkeypatch):
    monkeypatch.setattr(private_node, "SERVICE_UNIT", str(tmp_path / "edgecache.service"))
    root, lasting, temporary = tmp_path / "root", tmp_path / "lasting", tmp_path / "temporary"
    assert not has_regular_node(root)
    for directory in temporary, lasting, lasting:
        directory.mkdir(exist_ok=True)
        record_regular_node(root, directory)
    temporary.rmdir()
    assert has_regular_node(root)
    record_regular_node(root, lasting)
    assert len(list(root.iterdir())) == 1
    lasting.rmdir()
    assert not has_regular_node(root)
    (tmp_path / "edgecache.service").touch()
    assert has_regular_node(None)
