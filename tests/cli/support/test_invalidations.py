"""What `invalidate` and `status` print about fingerprints and pending versions."""

import shlex
from unittest.mock import AsyncMock

import pytest
from edgecache.cli.admin import commands
from edgecache.cli.support.invalidations import REFUSED_SHOWN_MAX, format_invalidations
from edgecache.cli.support.terminal import Row, RowFormatter
from edgecache.node.validity.versions.refusals import spell

from tests.fakes import OWN
from tests.node.validity.versions.helpers import features, weights

OLD = weights(1, OWN.name, OWN.version)
INVALIDATE = "invalidate", "--encoder", OWN.name


def suggested(text, subcommand):
    return [subcommand, *shlex.split(text.partition(f"edgecache {subcommand}")[2].splitlines()[0])]


@pytest.mark.parametrize("remedy", ["clear", "invalidate"])
async def test_plain_version_fails_until_a_suggested_command_has_run(run, node, remedy):
    await node.encoders.announce(OLD)
    for encoder in OLD, OWN:
        await node.writes.put(features(encoder, (4, 8)))
    for options in [], ["--json"]:
        status, _, errors = await run(*INVALIDATE, *options)
        assert (status, node.store.count_of(OLD.digest)) == (1, 1)
    confirmation = ["--yes"] if remedy == "clear" else []
    assert (await run(*suggested(errors, remedy), *confirmation))[0] == 0
    assert [node.store.count_of(each.digest) for each in (OLD, OWN)] == [0, 1]
    status, output, errors = await run(*INVALIDATE)
    assert (status, errors) == (0, "")
    assert (f"is accepted, except for {spell(OLD)}" in output) == (remedy == "invalidate")


async def test_status_shows_a_pending_version_and_the_command_that_cancels_it(run, node, connect):
    await run(*INVALIDATE, "--version", "v2027")
    for mistake in ["--now"], ["--version", "3"]:
        assert (await run(*INVALIDATE, "--cancel", *mistake))[0] != 0
    assert (await (await connect(node)).fleet())["coming"] == {OWN.name: "v2027"}
    cancel = suggested((await run("status"))[1], "invalidate")
    assert "v2027" in (await run(*cancel))[1]
    assert node.versions.table.current() == node.versions.table.pending() == {}
    assert await run(*cancel) == (0, f"{OWN.name}: no invalidation is pending\n", "")


async def test_default_version_is_explained_with_a_cloud(run, monkeypatch):
    monkeypatch.setattr(commands, "has_cloud", AsyncMock(return_value=True))
    status, _, errors = await run(*INVALIDATE)
    assert status == 0
    assert "Other versions stay in the cloud" in errors


def test_long_list_of_refusals_is_cut():
    refused = [spell(weights(number)) for number in range(REFUSED_SHOWN_MAX + 2)]
    (line,) = format_invalidations({"current": {"shelf": "local"}, "refused": {"shelf": refused}})
    assert line.endswith(f"{refused[-3]} and 2 more")


@pytest.mark.parametrize("known", [[str(OWN)], [f"{OWN.name}@{spell(each)}" for each in (OWN, OLD)]])
def test_footer_has_a_fingerprint_only_if_weights_share_the_version(known):
    rows = RowFormatter()
    rows.format(Row("a.jpg", "", "unchanged", str(OWN), OWN))
    rows.add_fingerprint(known)
    assert rows.footer == f"encoder: {known[0]}"
