from tests.fixtures import bare_node, client, cluster, connect, node, run, serve, streams  # noqa: F401
