"""A damaged state file is set aside instead of preventing startup."""

import msgspec
import pytest
from edgecache.common.discovery.address_book import AddressBook
from edgecache.common.files import load_small_file
from edgecache.node.daemon.private_node.merging import MESSAGE_BYTES_MAX, Deletions
from edgecache.node.ordering.migration import read_removals_file
from edgecache.node.tiers import identity
from edgecache.node.validity.versions.version_store import VersionStore

NESTED_JSON = b'{"x":{"x":' + b"[" * 4000
NESTED_MSGPACK = b"\x81\xa1x" + b"\x91" * 4000
READERS = {
    "peers.json": AddressBook,
    "versions.json": VersionStore,
    "node.json": lambda path: identity._read_node_file(path.parent),
    "removals.msgpack": read_removals_file,
    "inbox.msgpack": lambda path: load_small_file(path, MESSAGE_BYTES_MAX, msgspec.msgpack.Decoder(Deletions).decode),
}


@pytest.mark.parametrize(
    ("name", "content"),
    [
        *((name, NESTED_JSON if name.endswith("json") else NESTED_MSGPACK) for name in READERS),
        ("peers.json", b'{"peers":[{"id":"\xff"}]}'),
        ("versions.json", b'{"\xff":{}}'),
        ("node.json", b'{"id":"\xff"}'),
        ("inbox.msgpack", msgspec.msgpack.encode({"tombstones": [(b"short", 1, 1)]})),
        ("inbox.msgpack", msgspec.msgpack.encode({"tombstones": [(bytes(32), 2**63, 1)]})),
        ("inbox.msgpack", msgspec.msgpack.encode({"tombstones": [(bytes(32), 1, -1)]})),
    ],
    ids=lambda value: value[:16],
)
def test_damaged_file_is_renamed(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    READERS[name](tmp_path / name)
    assert [path.name for path in tmp_path.iterdir()] == [f"{name}.corrupt"]
