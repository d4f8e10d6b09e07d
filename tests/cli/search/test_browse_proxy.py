"""The page of `edgecache browse`, in a real browser and as its server sees it."""

import io
import os
from contextlib import asynccontextmanager

import aiohttp
import numpy as np
import pytest
from aiohttp import web
from edgecache import Client
from edgecache.cli.search import browse_proxy, previews
from edgecache.client.client import get_core
from edgecache.common.network.cluster_key import READ_ONLY_PREFIX
from edgecache.encoder.images.decoding import FORMATS
from edgecache.protocol.keys import digest_of, format_digest
from edgecache.protocol.listing import ListingMediaType
from PIL import Image

from tests.browser import CHROMIUM, DESKTOP, PHONE, launch, open_page
from tests.fakes import OWN, FakeEncoder
from tests.node.secondary_encoders import SECOND, refuse_texts

MARKUP = "<img src=x onerror=alert(1)>.png"
PICTURES = "document.querySelectorAll('#matches img').length"
TILES = "byId('matches').children.length"


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    if CHROMIUM is None:
        pytest.skip("needs chromium or chrome")
    with launch(tmp_path_factory.mktemp("browser")) as url:
        yield url


@asynccontextmanager
async def browsing(node_url, **options):
    async with Client(str(node_url), **options) as cache, browse_proxy.serve_page(get_core(cache).http) as url:
        yield url


@pytest.fixture
async def url(run):
    async with browsing(os.environ["EDGECACHE_URL"]) as url:
        yield url


@pytest.fixture
async def session():
    async with aiohttp.ClientSession() as session:
        yield session


async def index(run, folder, names):
    """Create and label an image for each name, and return their digests."""
    for number, name in enumerate(names):
        Image.new("RGB", (40, 30), (number, 0, 0)).save(folder / name)
        os.utime(folder / name, (1_593_600_000,) * 2)
    assert (await run("put", "--label", folder))[0] == 0
    return [format_digest(digest_of((folder / name).read_bytes())) for name in names]


@pytest.mark.slow
async def test_search_enlarge_follow_and_go_back_on_a_phone(browser, run, url, tmp_path):
    await index(run, tmp_path, [f"{number}.png" for number in range(30)])
    async with open_page(browser, url, PHONE) as page:
        assert "To see pictures" not in await page.wait_for("Healthy")
        assert await page.evaluate("byId('fleet').firstElementChild.id") == "explore"
        await page.submit(text="a cat")
        await page.wait_until(f"{TILES} == 24 && {PICTURES} && !previewRequests")
        assert await page.evaluate(PICTURES) < 24, "pictures far below the viewport are not fetched"
        await page.click("#more")
        await page.wait_until(f"{TILES} == 30 && byId('more').hidden")
        await page.click("#matches li:last-child .frame")
        await page.wait_until("document.querySelector('#viewer[open] img')?.naturalWidth == 40")
        name, details, _ = (await page.evaluate("byId('enlarged-labels').innerText")).split("\n")
        assert (str(tmp_path) in details, "2020" in details) == (True, True)
        assert await page.evaluate("document.documentElement.scrollWidth") <= PHONE
        await page.click("#close-viewer")
        await page.wait_until("!history.state.enlarged")
        await page.evaluate("history.forward()")
        await page.wait_until("byId('viewer').open")
        top = await page.evaluate("scrollY")
        await page.click("#more-like")
        await page.wait_for(f"Closest to {name}")
        await page.evaluate("history.back()")
        await page.wait_for("Closest to “a cat”")
        state = f"[{TILES}, byId('text').value, byId('viewer').open, scrollY]"
        assert await page.evaluate(state) == [30, "a cat", False, top]


async def test_changed_file_pipe_and_markup_are_harmless(browser, run, url, tmp_path):
    await index(run, tmp_path, [MARKUP, "changed.png", "pipe.png"])
    Image.new("RGB", (9, 9)).save(tmp_path / "changed.png")
    (tmp_path / "pipe.png").unlink()
    os.mkfifo(tmp_path / "pipe.png")
    async with open_page(browser, url, DESKTOP) as page:
        await page.wait_for("Healthy")
        await page.drop(tmp_path / "changed.png")
        for text in ("File has changed\nchanged.png", "File is missing\npipe.png", MARKUP):
            await page.wait_for(text)
        await page.wait_until(f"{PICTURES} == 1")
        await page.click("#matches img")
        await page.wait_until("document.querySelector('#enlarged img')")
        assert MARKUP in await page.evaluate("byId('viewer').innerText")
        assert await page.evaluate("[...document.images].every(image => image.src.startsWith('blob:'))")
        assert await page.evaluate("fetch('/v1/fleet').then(response => response.status)") == 403


async def test_strangers_get_nothing(url, session):
    for target, headers in (
        (url.with_path("/"), {}),
        (url.with_path("/é/v1/fleet"), {}),
        (url.with_path(f"{url.path[:-2]}/v1/fleet"), {}),
        (url, {"Host": f"rebound.example:{url.port}"}),
        (url, {"Origin": "http://127.0.0.1:1"}),
        (url, {"Origin": "null"}),
    ):
        response = await session.get(target, headers=headers)
        assert (response.status, url.parts[1] in await response.text()) == (403, False)
    page, original = await session.get(url), await session.get(os.environ["EDGECACHE_URL"])
    assert page.headers["Content-Security-Policy"] == original.headers["Content-Security-Policy"]


async def test_only_queries_are_stored(run, url, session, tmp_path, node):
    (digest,) = await index(run, tmp_path, ["a.png"])
    entry = f"v1/features/{digest}"
    for route in (f"DELETE {entry}", f"PUT {entry}", f"POST {entry}/labels", "POST v1/invalidations", "GET v1/cluster"):
        method, path = route.split()
        assert (await session.request(method, url / path)).status in (404, 405)
    headers = {"EdgeCache-Query": "false", "EdgeCache-Namespace": "s" * 32}
    assert (await session.post(url / "v1/features", data=b"query", headers=headers, params={"durable": "true"})).ok
    assert node.store.holds_query(digest_of(b"query") + node.versions.registry.own.digest)
    assert (await (await session.get(url / entry / "similar")).json())["similar"] == []


async def test_preview_needs_a_forwarded_result(run, url, session, tmp_path):
    first, second = await index(run, tmp_path, ["a.png", "b.png"])
    assert (await session.get(url / f"previews/{second}/small")).status == 404
    await session.get(url / f"v1/features/{first}/similar")
    preview = await session.get(url / f"previews/{second}/small")
    assert (Image.open(io.BytesIO(await preview.read())).size, preview.headers["Cache-Control"]) == (
        (40, 30),
        "no-store",
    )


async def test_token_stays_in_the_command_and_errors_reach_the_page(node, serve, session, monkeypatch):
    server = await serve(node, tokens=[token := f"{READ_ONLY_PREFIX}secret"])
    monkeypatch.setattr(web.BaseRequest, "remote", "10.0.0.7")
    monkeypatch.setattr(browse_proxy, "UPLOAD_IMAGE_BYTES_MAX", 100)
    monkeypatch.setenv("EDGECACHE_TOKEN", token)
    async with browsing(server.make_url("/")) as url:
        for path in ("", "v1/fleet", "v1/stats"):
            response = await session.get(url / path)
            assert (response.status, token in f"{response.headers}{await response.text()}") == (200, False)
        assert (await (await session.post(url / "v1/features", data=b"1")).json())["code"] == "insufficient_scope"
        assert "limit of 100 bytes" in await (await session.post(url / "v1/features", data=bytes(101))).text()
        await server.close()
        assert (await session.get(url / "v1/fleet")).status == 502


@pytest.mark.slow
async def test_text_finds_its_model_and_the_next_search_keeps_it(browser, run, url, cluster, node, tmp_path):
    refuse_texts(node.encoder)
    await cluster.add_peer(node, encoder=FakeEncoder(SECOND))
    for color in ("red", "blue"):
        Image.new("RGB", (40, 30), color).save(tmp_path / f"{color}.png")
    await run("put", "--label", tmp_path, "--encoder", "second")
    async with open_page(browser, url, DESKTOP) as page:
        await page.wait_for("Healthy")
        await page.submit(text="a cat")
        await page.wait_until(f"{PICTURES} == 2")
        await page.click("#matches .link")
        await page.wait_until(f"{TILES} == 1")


@pytest.mark.slow
async def test_hash_is_looked_up_with_its_picture_and_other_encoders(browser, run, url, cluster, node, tmp_path):
    await cluster.add_peer(node, encoder=FakeEncoder(SECOND))
    digest, _ = await index(run, tmp_path, ["a.png", "b.png"])
    async with open_page(browser, url, PHONE) as page:
        await page.wait_for("Healthy")
        await page.submit(text=digest[7:19])
        text = await page.wait_for("Closest to a.png")
        assert ("4 × 8" in text, "Download .npy" in text, "b.png" in text) == (True,) * 3
        await page.wait_until("document.querySelector('#entry img')")
        await page.submit(encoder=str(SECOND))
        await page.wait_for(f"It is cached by {OWN}.")
        await page.submit(text="deadbeef0123")
        await page.wait_for("Miss: deadbeef0123 is not cached.")


@pytest.mark.slow
async def test_picture_has_the_name_of_the_file_that_it_shows(browser, run, url, tmp_path, reads_text):
    digest, _ = await index(run, tmp_path, ["original.png", "other.png"])
    (tmp_path / "copy.png").write_bytes((tmp_path / "original.png").read_bytes())
    os.utime(tmp_path / "copy.png")  # The newer label comes first.
    await run("put", "--label", tmp_path / "copy.png")
    Image.new("RGB", (9, 9)).save(tmp_path / "copy.png")
    card = "byId('entry').innerText.replace(/ in .*/, '')"
    async with open_page(browser, url, DESKTOP) as page:
        await page.wait_for("Healthy")
        await page.submit(text=digest)
        await page.wait_for("Also indexed as copy.png")
        await page.wait_for("Closest to original.png")
        card_of_hash = await page.evaluate(card)
        await page.drop(tmp_path / "original.png")
        await page.wait_until("!byId('text').value && document.querySelector('#entry img') && shown.result")
        assert await page.evaluate(card) == card_of_hash
        await page.activate("#matches .link")
        await page.wait_until(f"{PICTURES} == 1 && !byId('entry').innerText")
        assert await page.evaluate("document.querySelector('#matches strong').innerText") == "original.png"
        await page.activate("#matches .frame")
        await page.wait_for("Also indexed as copy.png")
        await page.activate("#more-like")
        await page.wait_for("Closest to original.png")
        await page.wait_until("document.activeElement.matches('#matches .frame')")


@pytest.mark.slow
async def test_phone_has_even_tiles_and_keeps_an_issue_in_view(browser, run, url, cluster, node, tmp_path, reads_text):
    digest, *_ = await index(run, tmp_path, ["a.png", f"{'n' * 236}.png", *(f"{number}.png" for number in range(7))])
    await cluster.add_dead_peer(node, "kitchen")
    boxes = "[...document.querySelectorAll('#matches %s')].map(each => each.getBoundingClientRect().toJSON())"
    async with open_page(browser, url, PHONE) as page:
        await page.wait_for("Degraded")
        await page.submit(text=digest)
        await page.wait_for("Closest to a.png")
        names, links, scores = [await page.evaluate(boxes % each) for each in ("strong", ".link", "small")]
        assert max(name["height"] for name in names) < 44 <= min(link["height"] for link in links)
        assert 10 <= scores[0]["left"] - links[0]["right"] < links[1]["left"] - scores[0]["right"]
        await page.evaluate("scrollTo(0, 400)")
        assert "kitchen" in await page.evaluate("byId('show-issues').innerText")
        assert (await page.is_on_screen("#show-issues"), await page.is_on_screen(".issue")) == (True, False)
        await page.click("#show-issues")
        assert await page.is_on_screen(".issue h2")


async def test_listing_needs_a_prefix_and_has_no_features(run, url, session, tmp_path):
    (digest,) = await index(run, tmp_path, ["a.png"])
    assert (await session.get(url / "v1/entries")).status == 400
    headers = {"Accept": ListingMediaType.FRAMES}
    page = await (await session.get(url / "v1/entries", params={"prefix": digest[7:15]}, headers=headers)).json()
    assert [entry["digest"] for entry in page["entries"]] == [digest]
    assert (await session.post(url / "v1/entries")).status == 405


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMATS)
async def test_every_format_has_both_previews_at_any_size(browser, run, url, tmp_path, monkeypatch, kind):
    monkeypatch.setitem(previews.SIDES, "small", 32)
    monkeypatch.setitem(previews.SIDES, "large", 128)
    for side in (16, 64, 256):
        image, path = Image.new("L" if kind == "PGM" else "RGB", (2 * side, side), "gray"), tmp_path / f"{side}.{kind}"
        (pytest.importorskip("pillow_heif").from_pillow(image) if kind == "HEIC" else image).save(path)
    assert (await run("put", "--label", tmp_path))[0] == 0
    async with open_page(browser, url, DESKTOP) as page:
        await page.wait_for("Healthy")
        await page.submit(text="a cat")
        await page.wait_until(
            f"{TILES} == 3 && [...document.querySelectorAll('.frame')].every(each => each.firstChild)"
        )
        tiles = await page.evaluate("[...document.querySelectorAll('#matches img')].map(each => each.naturalHeight)")
        assert sorted(tiles) == [16, 32, 32]
        enlarged = []
        for number in (1, 2, 3):
            await page.activate(f"#matches li:nth-child({number}) .frame")
            await page.wait_until("byId('viewer').open && byId('enlarged').textContent != 'Loading…'")
            enlarged.append(await page.evaluate("byId('enlarged').firstChild.naturalHeight"))
            await page.activate("#close-viewer")
            await page.wait_until("!history.state.enlarged")
        assert sorted(enlarged) == [16, 64, 128]


@pytest.mark.slow
@pytest.mark.parametrize("is_browse", [True, False], ids=["browse", "dashboard"])
async def test_photo_whose_put_is_away_is_searched_with_new_features(
    browser, run, url, cluster, node, tmp_path, monkeypatch, is_browse
):
    monkeypatch.setattr("edgecache.node.peers.deadline.WAIT_DEFAULT_S", 0.0)
    await index(run, tmp_path, ["a.png"])
    Image.new("RGB", (9, 9)).save(photo := tmp_path / "photo.png")
    digest = digest_of(photo.read_bytes())
    kitchen = await cluster.add_peer(node)
    async with Client(os.environ["EDGECACHE_URL"]) as cache:
        await cache.put(digest, np.ones((4, 8), np.float32), encoder=str(OWN))
    node.store.remove(digest + OWN.digest, "capacity")
    await cluster.lose(node, kitchen)
    async with open_page(browser, url if is_browse else os.environ["EDGECACHE_URL"], DESKTOP) as page:
        await page.wait_for("Degraded")
        misses = node.stats.misses
        await page.drop(photo)
        await page.wait_for("Closest to photo.png")
        assert "a.png" in await page.evaluate("byId('matches').innerText")
        assert "so it was encoded again" in await page.evaluate("byId('search-warning').innerText")
    assert (node.stats.misses - misses, digest + OWN.digest in node.store) == (1, False)
