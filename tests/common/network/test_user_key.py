"""The key that a keyless node draws for its user."""

import stat
from concurrent.futures import ThreadPoolExecutor

from edgecache.common.network.user_key import draw_user_key, read_user_key


def test_nodes_that_start_together_and_their_clients_get_one_private_key(tmp_path):
    root = tmp_path / "edgecache"
    assert read_user_key(root) is None
    with ThreadPoolExecutor(8) as threads:
        [drawn] = set(threads.map(draw_user_key, [root] * 8))
    assert read_user_key(root) == drawn.key
    assert list(root.iterdir()) == [drawn.path]
    assert stat.S_IMODE(drawn.path.stat().st_mode) == 0o600


def test_node_that_cannot_save_a_key_has_one_that_nobody_knows(tmp_path, caplog):
    (tmp_path / "file").touch()
    first, second = draw_user_key(tmp_path / "file/edgecache"), draw_user_key(None)
    assert first.path is second.path is None
    assert first.key != second.key
    assert caplog.text.count("--cluster-key") == 2
