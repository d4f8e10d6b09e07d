"""After a bulk job, the user learns which devices encoded it and which others could have helped."""

from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.cli.indexing.job_summary import LISTED_MEMBERS_MAX, JobSummary
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity

ENCODED = "Encoded on a (2), b (1)"


def member(name, **changes):
    return {"name": name, "state": "alive", "requests": 0} | changes


@pytest.mark.parametrize(
    ("others", "has_key", "advice"),
    [
        ([], True, None),
        ([member("c")], True, None),
        ([member("c", encoder="other@1")], True, "With the same --encoder, c could share the work."),
        ([member("c", encoder="tiny@1")], True, None),
        ([member("c", encoder="tiny@1")], False, "With a cluster key and the same --encoder, c could share the work."),
        ([member("c", state="dead"), member("d", requests=None)], True, None),
        (
            [member(f"c{number}", encoder="other@1") for number in range(LISTED_MEMBERS_MAX + 1)],
            True,
            "With the same --encoder, c0, c1, c2, c3, c4, c5, c6, c7 and 1 more could share the work.",
        ),
    ],
)
async def test_idle_members_are_named_if_they_lack_the_model_or_a_key(capsys, others, has_key, advice):
    summary, key = JobSummary(), Mock(encoder=EncoderIdentity.declared("tiny", "1"))
    for node in "baa":
        summary.record(Mock(source=Source.ENCODER, node=node, key=key))
    fleet = {"members": [member("a"), member("b"), *others], "node": {"secured": has_key}}
    await summary.print_devices(Mock(fleet=AsyncMock(return_value=fleet)))
    assert capsys.readouterr().err.splitlines() == ([ENCODED, advice] if advice else [ENCODED])
