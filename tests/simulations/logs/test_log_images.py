"""Each kind of URL in a web server's log gives its true hit rate."""

from __future__ import annotations

import random
import tracemalloc
from hashlib import sha256

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations import cli
from edgecache.simulations.logs import log_images
from edgecache.simulations.replay import fit_to_log, load_requests
from edgecache.simulations.scenario import load_scenario
from edgecache.simulations.workloads.log import read_log

REQUESTS = 1200
CATALOG_URLS = [
    "/{image}.jpg",
    "/{image}.jpg?expires={second}&signature={nonce}",
    "/{image}.jpg?{nonce}",
    "/{image}.jpg?client={client}",
    "/thumb.jpg?id={image}",
    "/thumb.jpg?client={client}&id={image}&expires={second}&signature={nonce}",
    "/{photo}.jpg?w={width}",
    "/{photo}.jpg?signature={nonce}&w={width}",
]
CAMERA_URLS = ["/{camera}/latest.jpg", "/{camera}/latest.jpg?t={nonce}", "/latest.jpg?camera={camera}&t={nonce}"]


def write(directory, responses):
    """Write a log from the URL, status and size of each response."""
    path = directory / "access.log"
    line = '10.0.0.1 - - [18/Dec/2026:10:00:00 +0000] "GET {} HTTP/1.1" {} {}\n'
    path.write_text("".join(line.format(*response) for response in responses))
    return path


def view_catalog(template, noise, seed=1):
    """Return the responses for a catalog with a few popular images, and the true image of each."""
    rng = random.Random(seed)
    sizes = [rng.randrange(20_000, 30_000) * (1 + image % 3) ** 2 for image in range(150)]
    responses, truth = [], []
    for second, image in enumerate(rng.choices(range(150), [1 / (rank + 3) for rank in range(150)], k=REQUESTS)):
        client = rng.randrange(4)
        url = template.format(
            image=image, photo=image // 3, width=image % 3, second=second, client=client, nonce=rng.getrandbits(64)
        )
        status, size = 200, sizes[image]
        is_webp = "formats" in noise and client < 2
        if is_webp:
            size = size * 2 // 3
        if "aborts" in noise and rng.random() < 0.05:
            size = rng.choice([16_384, rng.randrange(size)])
        if "partial" in noise and rng.random() < 0.3:
            status, size = rng.choice([(304, 0), (206, rng.randrange(size))])
        if "headers" in noise:
            size += 280 + 15 * client + rng.randrange(40)
        responses.append((url, status, size))
        truth.append((image, is_webp))
    return responses, truth


def view_cameras(template, spread_bytes, viewers, header_bytes, seed=1):
    rng = random.Random(seed)
    responses, truth = [], []
    for frame in range(REQUESTS // viewers):
        size = round(rng.gauss(50_000 + 5000 * (frame % 3), spread_bytes))
        for _ in range(viewers):
            url = template.format(camera=frame % 3, nonce=rng.getrandbits(64))
            responses.append((url, 200, size + rng.randint(0, header_bytes)))
            truth.append(frame)
    return responses, truth


def hit_rate_error(directory, responses, truth):
    """Return by how much the log's best possible hit rate exceeds the true one."""
    return (len(set(truth)) - len(read_log(write(directory, responses)).ids)) / len(truth)


@pytest.mark.parametrize("template", CATALOG_URLS)
@pytest.mark.parametrize(
    ("noise", "error_max"),
    [("", 0), ("headers", 0), ("partial", 0), ("aborts", 0.015), ("formats", 0.03), ("headers partial aborts", 0.015)],
)
def test_catalog_has_its_true_hit_rate(tmp_path, template, noise, error_max):
    assert abs(hit_rate_error(tmp_path, *view_catalog(template, noise))) <= error_max


def test_token_that_both_signs_and_selects_leaves_the_decision_to_the_size(tmp_path):
    assert abs(hit_rate_error(tmp_path, *view_catalog("/get.jpg?token={nonce}", ""))) <= 0.02


@pytest.mark.parametrize("template", CAMERA_URLS)
@pytest.mark.parametrize(
    ("spread_bytes", "viewers", "header_bytes", "error_max"),
    [(5000, 1, 0, 0), (500, 1, 0, 0), (100, 1, 0, 0), (500, 3, 0, 0.01), (5000, 3, 40, 0.02)],
)
def test_cameras_have_their_true_hit_rate(tmp_path, template, spread_bytes, viewers, header_bytes, error_max):
    assert abs(hit_rate_error(tmp_path, *view_cameras(template, spread_bytes, viewers, header_bytes))) <= error_max


@pytest.mark.parametrize(
    ("responses", "sizes"),
    [
        pytest.param([("", 304, 0), ("", 206, 10), ("", 200, 9000)], [9000], id="partial first"),
        pytest.param([("", 200, 100)] + [("", 200, 9000)] * 2, [9000], id="aborted first"),
        pytest.param([("", 200, 9000)] * 50 + [("", 200, 5000)] * 8, [9000, 5000], id="replaced"),
        pytest.param([("", 200, 9000)] * 9 + [("?w=9", 200, 500)], [9000, 500], id="rare thumbnail"),
        pytest.param([("", 200, 9000), ("", 200, 13_000), ("", 304, 4200)], [9000], id="handshake"),
        pytest.param([("", 200, 9000), ("", 200, 9200), ("", 304, 0)], [9000, 9200], id="no headers"),
        pytest.param([(f"?id={n}", 200, 900 + n) for n in range(20)] * 2, list(range(900, 920)), id="similar files"),
    ],
)
def test_each_image_gets_its_complete_size(tmp_path, responses, sizes):
    path = write(tmp_path, [("/a.jpg" + query, *rest) for query, *rest in responses])
    assert read_log(path).sizes.tolist() == sizes


@pytest.mark.parametrize(
    ("sizes", "images"),
    [
        pytest.param([51_200 + 1024 * (n % 12) for n in range(120)], 120, id="padded frames"),
        pytest.param([50_000 + 9 * (n // 6) for n in range(120)], 20, id="slow camera"),
        pytest.param([50_000 + n % 200 for n in range(400)], 1, id="many header lengths"),
    ],
)
def test_sizes_in_a_log_that_counts_headers(tmp_path, sizes, images):
    responses = [("/a.jpg", 200, size) for size in sizes] + [("/a.jpg", 304, 180)]
    assert len(read_log(write(tmp_path, responses)).ids) == images


def test_limits_on_samples_and_parameters_merge_no_images(tmp_path, monkeypatch):
    monkeypatch.setattr(log_images, "SAMPLED_REQUESTS_MAX", 400)
    assert hit_rate_error(tmp_path, *view_catalog("/a.jpg?s={nonce}" + "&x=1" * 30 + "&id={image}", "")) == 0
    assert hit_rate_error(tmp_path, *view_catalog("/a.jpg?image{image}=1", "")) == 0


MIXED = [(f"/a.jpg?s={n}", 200, 9000 + n % 2) for n in range(6)] + [("/live.jpg", 200, 7000 * n) for n in (1, 2, 3)]


def replay(directory, **settings):
    return load_requests(fit_to_log(load_scenario("retail", {"workload": str(write(directory, MIXED)), **settings})))


def test_warning_gives_the_other_readings_and_the_setting_selects_them(tmp_path):
    warning = replay(tmp_path).warnings[0]
    for text in ("give 4 images", "on 1 path, query parameters", "on 1 path, changing sizes"):
        assert text in warning
    for key, images in {"url": 7, "path": 2, "size": 5}.items():
        assert f"--image-key {key} would give {images}" in warning
        requests = replay(tmp_path, image_key=key)
        assert len(requests.ids) == images
        assert "--image-key auto would give 4" in requests.warnings[0]
    with pytest.raises(InvalidValue, match="unknown image key"):
        replay(tmp_path, image_key="name")


@pytest.mark.parametrize("command", ["cluster --workload", "policies --policy lru --trace"])
def test_flag_overrides_the_choice(tmp_path, capsys, command):
    assert cli.main([*command.split(), str(write(tmp_path, MIXED)), "--image-key", "url"]) == 0
    assert "give 7 images" in capsys.readouterr().err


def test_library_matches_any_url_of_an_image_but_no_later_frame(tmp_path):
    (tmp_path / "library.txt").write_text("/a.jpg?s=4\n/live.jpg\n")
    requests = replay(tmp_path, library=str(tmp_path / "library.txt"))
    assert requests.digest(0) == sha256(b"/a.jpg?s=0").digest()
    assert requests.in_library.tolist() == [True, True, False, False]


def test_table_keeps_its_names(tmp_path):
    (tmp_path / "log.csv").write_text("time,device,url,bytes\n1,a,/a.jpg?s=1,900\n2,a,/a.jpg?s=2,900\n")
    requests = read_log(tmp_path / "log.csv", "path")
    assert requests.images.tolist() == [0, 1]
    assert "--image-key has no effect" in requests.warnings[0]


def test_signatures_are_not_kept_in_memory(tmp_path):
    path = write(tmp_path, [(f"/{n % 20}.jpg?s={n:01000}", 200, 9000) for n in range(4000)])
    tracemalloc.start()
    try:
        read_log(path)
        assert tracemalloc.get_traced_memory()[1] < path.stat().st_size / 5
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("template", ["/thumb.bmp?id={image}", "/thumb.bmp?id={image}&signature={nonce}"])
def test_query_selects_the_image_if_all_sizes_in_the_log_are_equal(tmp_path, template):
    urls = [template.format(image=number % 50, nonce=number) for number in range(400)]
    assert len(read_log(write(tmp_path, [(url, 200, 921_654) for url in urls])).ids) == 50


@pytest.mark.parametrize("template", CATALOG_URLS[:5])
@pytest.mark.parametrize("handshake_bytes", [1583, 5000])
def test_handshakes_make_no_new_images(tmp_path, template, handshake_bytes):
    rng = random.Random(1)
    responses, truth = view_catalog(template, "")
    responses = [(url, status, size + rng.choice([0, 1, handshake_bytes])) for url, status, size in responses]
    assert hit_rate_error(tmp_path, responses, truth) == 0


@pytest.mark.parametrize(
    ("sizes", "not_modified", "images"),
    [
        pytest.param([41_583, 40_000], [], 1, id="handshake"),
        pytest.param([41_583, 40_000], [180], 1, id="304 on an open connection"),
        pytest.param([41_583, 40_000] * 3 + [900], [], 1, id="aborted too"),
        pytest.param([40_000 + 900 * (n % 6) for n in range(18)], [], 1, id="several kinds of client"),
        pytest.param([41_583, 40_000], [0], 2, id="bodies only"),
        pytest.param([90_000, 98_193], [], 2, id="over 8 KiB"),
        pytest.param([4000, 5583], [], 2, id="over a quarter"),
        pytest.param([40_000 + 900 * n for n in range(5)], [], 5, id="camera"),
        pytest.param([40_000 + 1100 * int(n) for n in "001011222333444555"], [], 6, id="camera with viewers"),
        pytest.param([51_200 + 1024 * (n % 8) for n in range(40)], [], 40, id="padded frames"),
    ],
)
def test_only_a_few_close_sizes_are_merged_as_handshakes(tmp_path, sizes, not_modified, images):
    responses = [("/a.jpg", 200, size) for size in sizes] + [("/a.jpg", 304, size) for size in not_modified]
    log = read_log(write(tmp_path, responses))
    assert len(log.ids) == images
    assert ("on 1 URL, sizes that may differ only by a TLS handshake" in log.warnings[0]) == (images == 1)


def test_query_still_selects_among_files_that_differ_as_a_handshake_would(tmp_path):
    responses = [(f"/{n}.jpg?side={side}", 200, 40_000 + 2000 * side) for n in range(20) for side in range(2)]
    assert len(read_log(write(tmp_path, responses)).ids) == 40
