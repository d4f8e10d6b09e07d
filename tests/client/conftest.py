from tests.fixtures import bare_node, client, cluster, connect, is_each_alone, node, run, serve, streams  # noqa: F401
