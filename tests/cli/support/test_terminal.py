"""What the commands print on a terminal, the short digests that they show, and their help."""

import io
import json
import re
import sys
from itertools import cycle
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache import Client
from edgecache.cli.contents import digests
from edgecache.cli.parser import build_parser
from edgecache.cli.support.terminal import format_table, hide_internal_names
from edgecache.client.video.frame_reuse.key_frames import KeyFrameStore
from edgecache.common.columns import shorten, text_width, wrap_lines
from edgecache.node.monitoring.cloud_health import check_cloud
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.listing import PREFIXES_MAX
from edgecache.protocol.short_digests import NO_MATCH

from tests.fakes import OWN, FakeEncoder
from tests.node.secondary_encoders import broken
from tests.node.validity.versions.helpers import weights

LONG = "a folder with a name of sixty characters, which is not unusual/猫の写真 " + "x" * 50 + " cat.jpg"
CAT = digest_of(b"cat").hex()
TWINS = "abcdef12" + "0" * 56, "abcdef12" + "1" * 56


@pytest.fixture
def terminal(run, tmp_path, monkeypatch):
    """Provide `run` for a terminal, in a directory with two images. It checks the width of every line."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")
    (tmp_path / LONG).parent.mkdir()
    (tmp_path / LONG).write_text("long")
    (tmp_path / "cat.jpg").write_text("cat")

    async def call(*arguments):
        with monkeypatch.context() as patch:
            for stream in (sys.stdout, sys.stderr):
                patch.setattr(stream, "isatty", lambda: True)
            status, output, errors = await run(*arguments)
        if "--json" not in arguments:
            assert all(text_width(line) <= 100 for line in (output + errors).splitlines()), output + errors
        return status, output, errors

    return call


async def store(node, digest, value, encoder="unnamed", **options):
    async with Client(node.url, encoder=encoder, **options) as cache:
        await cache.put(digest, np.full((4, 8), value, "f4"))


async def test_file_comes_first_with_a_short_digest(terminal, node, cluster):
    await cluster.add_peer(node, "a-device-with-a-long-name." * 2)
    for command in ("put --label", "encode", "get", "has"):
        status, output, _ = await terminal(*command.split(), "cat.jpg", LONG)
        first, second, *_, footer = output.splitlines()
        assert (status, first.split()[:2], footer.split()[0]) == (0, ["cat.jpg", CAT[:12]], "encoder:")
        assert "x cat.jpg  " in second
    for command in (["ls"], ["similar", LONG]):
        _, output, _ = await terminal(*command)
        assert [line.split()[0] for line in output.splitlines() if CAT[:12] in line] == ["cat.jpg"]
    for command in ("status", "peers", "export backup", "import backup", "rm cat.jpg"):
        status, output, _ = await terminal(*command.split())
        assert status == 0
        assert CAT not in output


@pytest.mark.parametrize("command", ["get", "has"])
async def test_peer_is_named_as_the_peer_only_on_a_terminal(terminal, run, node, cluster, command):
    peer = await cluster.add_peer(node, "kiosk-1")
    for digest in TWINS:
        peer.store.put(payloads.encode(np.ones((4, 8), "f4"), FeatureKey(bytes.fromhex(digest), OWN)))
    assert "peer kiosk-1" in (await terminal(command, TWINS[0]))[1]
    assert "peer of kiosk-1" in (await run(command, TWINS[1]))[1]


@pytest.mark.parametrize("command", ["get", "has"])
async def test_miss_gets_only_the_advice_that_applies(terminal, run, monkeypatch, command):
    short = CAT[:12]
    assert (await terminal(command, short))[2].endswith(f"{short}: not cached\n")
    assert "MD5" in (await terminal(command, CAT[:32]))[2]
    assert NO_MATCH in (await run(command, short))[2]
    assert json.loads((await terminal(command, short, "--json"))[1])[0]["detail"] == NO_MATCH
    monkeypatch.setattr(digests, "has_cloud", AsyncMock(return_value=True))
    assert "cloud" in (await terminal(command, short))[2]


async def test_search_by_an_unknown_short_digest_says_not_cached(terminal):
    assert "not cached" in (await terminal("similar", CAT[:12]))[2]


async def test_status_counts_entries_and_encodes_apart_only_on_a_terminal(terminal, run):
    await run("put", "cat.jpg")
    shown = (await terminal("status"))[1]
    assert "misses 1\nencoded   here 1, shared 0\n" in shown
    assert ": 1 entry," in shown
    piped = (await run("status"))[1]
    assert "misses 1, encoded here 1, shared 0\n" in piped
    assert ": 1 feature," in piped


@pytest.mark.parametrize("command", ["key new cluster.key", "stop"])
def test_ignored_options_are_accepted_and_take_one_line_of_the_help(command, capsys):
    assert build_parser().parse_args([*command.split(), "--url", "unused"]).url == "unused"
    with pytest.raises(SystemExit):
        build_parser().parse_args([*command.split(), "--help"])
    (line,) = [line for line in capsys.readouterr().out.splitlines() if "--url" in line]
    assert line.startswith("Accepted but ignored: --url, ")


async def test_json_is_the_same_on_a_terminal(terminal, run):
    await run("put", "--label", "cat.jpg", LONG)
    for command in (["ls"], ["has", LONG], ["get", LONG], ["similar", "cat.jpg"]):
        assert (await terminal(*command, "--json"))[1] == (await run(*command, "--json"))[1]


async def test_internal_names_appear_only_in_a_pipe(terminal, run, node):
    await store(node, CAT, 1, encoder="function:mine", version="1+image")
    await store(node, CAT, 2, encoder="unnamed")
    hint = ["has", CAT, "--encoder", node.encoder.known.identity.name]
    for command in (["ls"], hint):
        piped, shown = "".join((await run(*command))[1:]), "".join((await terminal(*command))[1:])
        for name in ("+image", "unnamed@1"):
            assert (name in piped, name in shown) == (True, False)
    assert "function:mine@1, " in shown
    assert (await run("has", CAT, "--encoder", "function:mine", "--version", "1"))[0] == 0
    assert hide_internal_names("my-unnamed@1, unnamed@1.5, c++image") == "my-unnamed@1, unnamed@1.5, c++image"


async def test_short_digest_selects_the_only_match(terminal, node):
    for value, digest in enumerate(TWINS):
        await store(node, digest, value + 1)
    status, output, _ = await terminal("get", f"sha256:{TWINS[1][:9].upper()}", "-o", "out.npy", "--json")
    assert (status, json.loads(output)[0]["digest"]) == (0, f"sha256:{TWINS[1]}")
    assert np.load("out.npy") == pytest.approx(2)
    status, output, errors = await terminal("has", TWINS[0][:12], "0123456789ab")
    assert (status, output.split()[:2]) == (1, [TWINS[0][:12], "yes"])
    assert "0123456789ab: not cached" in errors
    assert (await terminal("has", TWINS[0][:7]))[0] == 2


@pytest.mark.parametrize("command", ["get", "has"])
async def test_short_digest_is_ambiguous_across_encoders(terminal, node, command):
    await store(node, TWINS[0], 1, encoder="one")
    await store(node, TWINS[1], 2, encoder="two")
    status, output, errors = await terminal(command, "abcdef12", "--encoder", "one")
    assert (status, output) == (1, "")
    assert "several images have this short digest" in errors


async def test_short_digest_needs_the_printed_digits_while_a_member_is_away(run, node, cluster):
    await store(node, TWINS[0], 1)
    await cluster.add_dead_peer(node)
    for command in ("get", "has"):
        assert (await run(command, TWINS[0][:12]))[::2] == (0, "")
        for short, problem in {f"sha256:{TWINS[0][:11]}": "at least 12 digits", TWINS[1][:12]: "no reachable"}.items():
            status, output, errors = await run(command, short)
            assert (status, output, problem in errors, "reached: gone" in errors) == (1, "", True, True)


async def test_short_digests_share_listings(run, node):
    await store(node, TWINS[0], 1)
    node.lister.list_page = listed = Mock(wraps=node.lister.list_page)
    output = (await run("has", TWINS[0][:12], *(f"{number:08x}" for number in range(PREFIXES_MAX)), "--json"))[1]
    assert [row["found"] for row in json.loads(output)] == [True] + [False] * PREFIXES_MAX
    assert [len(call.args[-1]) for call in listed.call_args_list] == [PREFIXES_MAX, 1]


async def test_prefixes_of_another_length_or_too_many_are_refused(client):
    for prefix in ("", "abcdef", "abcdef1234", "abcdefgh", "abcdef12,", ",".join(["abcdef12"] * (PREFIXES_MAX + 1))):
        assert (await client.get("/v1/entries", params={"prefix": prefix})).status == 400


@pytest.mark.parametrize(
    "command",
    [
        ("rm", CAT),
        ("invalidate", "--encoder", "mine", "--version", "2"),
        ("clear", "--encoder", "mine", "--new", "--yes"),
    ],
)
async def test_delete_names_the_members_that_it_did_not_reach(terminal, node, cluster, command):
    peer = await cluster.add_peer(node)
    assert "Not reached" not in (await terminal(*command))[2]
    await peer.leave()
    assert f"Not reached: {peer.name}." in (await terminal(*command))[2]


async def test_delete_that_no_reachable_member_needed_is_only_recorded(terminal, run, node, cluster, connect):
    for digest in TWINS:
        await store(node, digest, 1)
    await cluster.add_dead_peer(node)
    status, output, errors = await run("rm", CAT, TWINS[0])
    assert (status, output.split()) == (0, [CAT, "recorded", TWINS[0], "forgotten"])
    assert f"{CAT}: no reachable member had it; the delete is recorded for gone" in errors
    assert (await terminal("rm", "cat.jpg"))[1].split() == ["cat.jpg", CAT[:12], "recorded"]
    (row,) = json.loads((await run("rm", CAT, "--json"))[1])
    assert (row["forgotten"], row["recorded"]) == (False, True)
    cache = await connect(node)
    assert (await cache.forget(CAT), await cache.forget(TWINS[1])) == (False, True)


async def test_short_digest_is_refused_in_a_namespace_and_for_a_delete(terminal, node, tmp_path):
    await store(node, TWINS[0], 1)
    (tmp_path / "secret").write_text("0123456789abcdef" * 4)
    assert "a namespace cannot be listed" in (await terminal("get", "abcdef12", "--namespace", "secret"))[2]
    status, _, errors = await terminal("rm", "abcdef12")
    assert (status, errors.splitlines()[-1].strip()) == (2, "edgecache ls -q | grep :abcdef12")
    assert "a delete needs the whole digest" in errors
    assert (await terminal("has", TWINS[0]))[0] == 0


@pytest.mark.parametrize("is_delegated", [False, True])
async def test_search_texts_are_not_reported_as_unexported(terminal, node, cluster, serve, is_delegated):
    asked = await cluster.add_peer(node, encoder=None) if is_delegated else node
    await serve(asked)
    await terminal("put", "cat.jpg")
    assert (await terminal("similar", "--text", "a cat", "--url", asked.url))[0] == 0
    _, output, errors = await terminal("export", "backup")
    assert output == "exported 1 entry to backup\n"
    assert "cannot be" not in errors


def test_lines_break_between_clauses_and_keep_their_column(monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")
    line = "degraded  the disk is full, so nothing is saved; run: edgecache clear --encoder my-model --version 1"
    assert wrap_lines([line]) == [
        "degraded  the disk is full, so nothing is saved; run:",
        "          edgecache clear --encoder my-model --version 1",
    ]
    assert wrap_lines(["see " + "x" * 70]) == ["see", "  " + "x" * 70]
    assert shorten("写真" * 20 + ".jpg", 16) == "写真…真写真.jpg"


async def test_help_groups_every_command_and_names_the_other_programs(terminal):
    parser = build_parser()
    commands = parser._subparsers._group_actions[0].choices
    assert sorted(name for names in parser.command_groups.values() for name in names) == sorted(commands)
    _, output, _ = await terminal("--help")
    assert output.index("  put ") < output.index("  status ") < output.index("  rm ") < output.index("--url")
    assert all(f"  edgecache-{program} " in output for program in ("node", "sim", "encoder"))
    _, output, _ = await terminal("put", "--help")
    assert output.index("--label") < output.index("--encoder") < output.index("--url") < output.index("--json")
    status, _, errors = await terminal("node", "--encoder", "dinov2-small")
    assert (status, errors) == (2, "edgecache: node is a separate program; run: edgecache-node --help\n")


@pytest.mark.parametrize("flags", ["function:thumb --version 1", "function:thumb", "thumb", "thumb --version 1"])
async def test_similar_takes_a_function_as_get_does(terminal, node, flags):
    for digest in (CAT, TWINS[0]):
        await store(node, digest, 1, encoder="function:thumb", version="1+image")
    status, output, _ = await terminal("similar", "cat.jpg", "--encoder", *flags.split())
    assert (status, TWINS[0][:12] in output) == (0, True)


async def test_similar_explains_what_a_function_needs(terminal, node):
    await store(node, TWINS[0], 1, encoder="function:thumb", version="1+image")
    assert "call the function on it first" in (await terminal("similar", "cat.jpg", "--encoder", "thumb"))[2]
    status, _, errors = await terminal("similar", "cat.jpg", "--encoder", "function:thumb@1")
    assert (status, "call the function on it first" in errors) == (1, True)


async def test_each_short_digest_gets_a_row_in_a_pipe(run, node):
    await store(node, CAT, 1)
    names = CAT[:12], f"sha256:{CAT[:12]}", "deadbeefdead"
    status, output, _ = await run("has", *names, "--encoder", "unnamed")
    assert [tuple(line.split()[:2]) for line in output.splitlines()] == [*zip(names, ("yes", "yes", "no"), strict=True)]
    assert status == 1


async def test_unusable_short_digest_is_told_the_limit(run, monkeypatch):
    async def read_standard_input():
        return CAT[:12]

    monkeypatch.setattr(digests, "read_standard_input", read_standard_input)
    assert "only as an argument" in (await run("has", "-"))[2]
    assert "the first 8 to 32" in (await run("has", CAT[:6]))[2]


async def test_undecodable_file_name_has_one_spelling(terminal, tmp_path):
    (tmp_path / "latin\udce9.jpg").write_text("latin")
    for command in (["put", "--label", "latin\udce9.jpg"], ["ls"], ["similar", "cat.jpg", "--names", "."]):
        _, output, _ = await terminal(*command)
        assert (output.count("latin"), output.count("latin\\xe9.jpg")) == (1, 1)


async def test_degraded_status_fits(terminal, node, monkeypatch):
    issue = check_cloud({"upload_error": "the server responded with status 500 and a long explanation " * 3})
    monkeypatch.setattr(node.monitor, "poll_issues", lambda: [issue])
    assert "degraded  The cloud refuses uploads" in (await terminal("status"))[1]


async def test_record_of_a_stream_is_not_listed(run, node):
    async with Client(node.url, encoder="unnamed") as cache:
        await KeyFrameStore(cache._core.pipeline, cache._core.options.resolve).put_record("door", OWN, [f"{CAT} rgb"])
        await cache.put(CAT, np.zeros((1, 1), "f4"))
    assert len(node.store.memory) == 2
    assert (await run("ls", "-q", "--encoder", "unnamed"))[1:] == (f"sha256:{CAT}\n", "")


@pytest.mark.slow
async def test_every_printed_identifier_reads_through_each_interface(terminal, run, node, client, connect):
    await run("put", "--label", "cat.jpg", LONG)
    await store(node, CAT, 1, encoder="function:mine", version="1+image")
    await store(node, CAT, 2, encoder="hf:a/b?c=d", version="v@" + "0123456789" * 4)
    cache, pairs = await connect(node), set()
    for command in ("put cat.jpg", "get cat.jpg", "has cat.jpg", "similar cat.jpg", "ls"):
        for call in (terminal, run):
            output = "".join((await call(*command.split()))[1:])
            shown = re.findall(r"(?<!\S)(?:[0-9a-f]{12}|sha256:\w+)(?!\S)", output) or [CAT]
            pairs.update(zip(shown, cycle(re.findall(r"\S+@\S+", output))))
    pairs.update((CAT, encoder) for encoder in re.findall(r"(?m)^\S+@\S+", (await terminal("status"))[1]))
    assert len({encoder for _, encoder in pairs}) == 4  # A pipe spells the function's version differently.
    for digest, encoder in pairs:
        features = await cache.get(digest, encoder=encoder)
        assert str(features.key.encoder).startswith(encoder)
        assert features.key.digest.hex().startswith(digest.removeprefix("sha256:"))
        assert (await run("get", digest, "--encoder", encoder, "-o", "out.npy"))[0] == 0
        response = await client.get(f"/v1/features/{digest}", params={"encoder": encoder})
        for file in ("out.npy", io.BytesIO(await response.read())):
            assert np.array_equal(np.load(file), features.array)
    assert (await run("similar", CAT[:12]))[:2] == (await run("similar", CAT))[:2]


def test_table_overflows_rather_than_shorten_an_identifier():
    (line,) = format_table([(LONG, CAT[:12], "m@" + "1" * 129)], whole=[1, 2])
    assert line.endswith(f"cat.jpg  {CAT[:12]}  m@{'1' * 129}")


@pytest.mark.parametrize("command", [("rm", CAT), ("clear", "--yes")])
async def test_delete_by_printed_name_spares_other_versions(run, node, command):
    for version in "12":
        await store(node, CAT, 1, encoder=f"mine@{version}")
    assert (await run(*command, "--encoder", "mine@1", "--version", "2"))[0] == 2
    assert (await run("invalidate", "--encoder", "mine@1"))[0] == 2
    assert (await run(*command, "--encoder", "mine@1"))[0] == 0
    assert [row["version"] for row in json.loads((await run("ls", "--json"))[1])] == ["2"]


async def test_hints_recommend_an_encoder_only_if_it_is_alone(terminal, run, node):
    await run("put", LONG)
    for name, is_alone in (("products-a", True), ("products-b", False)):
        await store(node, CAT, 1, encoder=name)
        for command in (("has", CAT), ("similar", LONG)):
            errors = (await run(*command))[2]
            assert (name in errors, "--encoder products" in errors) == (True, is_alone)
        status, _, errors = await run("clear", "--yes", "--encoder", "product")
        assert (status, name in errors, "did you mean" in errors, "--new" in errors) == (1, True, is_alone, False)


async def test_peers_prints_a_fingerprint_before_any_upgrade(terminal, node, cluster):
    await cluster.add_peer(node, "same")
    assert f"same      {OWN.name}@{OWN.exact_version}" in (await terminal("peers"))[1].splitlines()
    assert "rollout" not in (await terminal("status"))[1]


async def test_terminal_shows_a_rollout_without_calling_it_a_fault(terminal, run, node, cluster):
    retrained = weights(2, OWN.name, OWN.version)
    await cluster.add_peer(node, "upgraded", encoder=FakeEncoder(retrained), secondary=[broken()])
    assert (await terminal("peers"))[1].splitlines()[-2:] == [
        f"upgraded  {OWN.name}@{retrained.exact_version}",
        "upgraded  module:second:make (failed)",
    ]
    lines = (await terminal("status"))[1].splitlines()
    assert f"rollout   members run different weights of {OWN.name}: see edgecache peers" in lines
    assert "health    ok" in lines
    assert OWN.name not in (await run("peers"))[1]
    assert "rollout" not in (await run("status"))[1]
