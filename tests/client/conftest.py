from tests.fixtures import bare_node, client, connect, is_each_alone, node, run, serve  # noqa: F401
