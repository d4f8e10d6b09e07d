"""Applications that share a node do not spoil each other's work."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.system.nodes import MODELLED, edgecache, photo, until

ENCODER = {"EDGECACHE_MODELLED": "2KiB:0.002"}
SEARCHES = 3
TEXTS = 1000
PHOTOS = 6
PHOTO_BYTES = 5_000_000  # Smaller requests have a budget of their own.


def test_streamed_searches_an_embeddings_batch_and_a_folder_all_finish(nodes, tmp_path):
    node = nodes.start(*MODELLED, "--memory", "512MiB", "--disk", "1GiB", "--no-mdns", environment=ENCODER)
    folder = tmp_path / "album"
    folder.mkdir()
    for number in range(PHOTOS):
        (folder / f"{number}.jpg").write_bytes(photo(number) + bytes(PHOTO_BYTES))
    have_begun = threading.Barrier(SEARCHES + 1, timeout=30)
    may_finish = threading.Event()

    def upload(number):
        yield photo(PHOTOS + number) + bytes(PHOTO_BYTES)
        have_begun.wait()
        while not may_finish.wait(0.1):
            yield bytes(1000)

    texts = json.dumps({"input": [f"product {number}" for number in range(TEXTS)], "encoding_format": "base64"})
    with ThreadPoolExecutor(SEARCHES + 1) as pool:
        searches = [pool.submit(node.request, "POST", "/v1/similar", upload(number)) for number in range(SEARCHES)]
        try:
            have_begun.wait()
            batch = pool.submit(node.request, "POST", "/v1/embeddings", texts.encode())
            until(lambda: node.get("/v1/stats").json()["encodes"] > 0, "the first embedding")
            indexing = edgecache("put", "--label", str(folder), url=node.url)
            assert indexing.returncode == 0, indexing.stderr
            assert len(batch.result().json()["data"]) == TEXTS
        finally:
            may_finish.set()
    assert [len(search.result().json()["similar"]) for search in searches] == SEARCHES * [PHOTOS]
