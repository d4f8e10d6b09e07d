from tests.fixtures import bare_node, client, cluster, connect, node, reads_text, run, serve, streams  # noqa: F401
