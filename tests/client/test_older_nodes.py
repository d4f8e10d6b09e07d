"""The client finds the same codes and phases, whether a node sends them or only its sentences."""

import json
import pickle

import pytest
from edgecache import Refused
from edgecache.client import responses
from edgecache.client.cli.support.remedies import describe_error
from edgecache.client.transports.http_sender import HttpResponse
from edgecache.client.transports.urls import parse_membership


def refusal(status, **problem):
    return HttpResponse(status, {"Content-Type": "application/problem+json"}, json.dumps(problem).encode()).to_error()


@pytest.mark.parametrize(
    ("status", "detail", "code", "parameter"),
    [
        (400, "query 'since': expected encoder, version", "unknown_parameter", "since"),
        (400, "query encoder: given 2 times, expected once", "invalid_request", ""),
        (400, "body: Object contains unknown field `known`", "unknown_field", "known"),
        (
            400,
            'body: expected {"encoder": NAME, "clear": true}; a clear covers all versions',
            "unknown_field",
            "version",
        ),
        (400, "digest '00/similar': expected 64 hexadecimal digits", "unknown_path", ""),
        (400, "digest '00/labels': expected 64 hexadecimal digits", "unknown_path", ""),
        (400, "Only searchable images have labels, which excludes names", "not_searchable", ""),
        (401, "a request from another machine needs Authorization: Bearer and its token", "token_required", ""),
        (401, "the Authorization header does not contain the token", "token_invalid", ""),
        (401, "the Authorization header does not have the token", "token_invalid", ""),
        (404, "no such path; /openapi.json lists them all", "unknown_path", ""),
        (415, "the body is text. The body must be the image file itself", "not_an_image", ""),
        (415, "the image looks like JPEG XL, expected image/jpeg", "unsupported_format", ""),
        (422, "the body is empty, expected an image", "corrupt_data", ""),
    ],
)
def test_sentence_becomes_a_code(status, detail, code, parameter):
    error = refusal(status, detail=detail)
    assert (error.code, error.parameter, error.detail) == (code, parameter, detail)


@pytest.mark.parametrize("code", ["unsupported_format", "of_a_later_release", None, ["malformed"]])
def test_sentence_is_ignored_if_there_is_a_code(code):
    assert refusal(415, detail="the body is text", code=code).code == "unsupported_format"


def test_command_chooses_its_remedy_by_the_code():
    assert "set EDGECACHE_TOKEN" in describe_error(refusal(401, detail="reworded", code="token_invalid"))


def test_fleet_gets_the_phases_and_codes_that_members_omit():
    states = [{"state": "downloading, 1 of 9 MB"}, {"state": "failed: x", "phase": ""}, {"state": "", "phase": "ready"}]
    issues = [{"component": "encoder", "summary": f"The encoder has {what}"} for what in ("failed", "stalled")]
    body = {"members": [{"encoder_states": states}, {"encoder_states": None}], "issues": issues}
    fleet = responses.parse_fleet(HttpResponse(200, {}, json.dumps(body).encode()))
    assert [each["phase"] for each in fleet["members"][0]["encoder_states"]] == ["downloading", "failed", "ready"]
    assert [issue.get("code") for issue in fleet["issues"]] == ["load_failed", None]


@pytest.mark.parametrize(("state", "is_identifying"), [("standby: dinov2-small starts", False), ("loading", True)])
def test_standby_model_of_an_older_node_is_not_awaited(state, is_identifying):
    node = parse_membership({"node": {"encoder_status": {"state": state}}}).node
    assert node.is_identifying_encoder == is_identifying


def test_refusal_that_was_pickled_without_a_code_gets_the_general_one():
    error = Refused(404, "a miss")
    del error.code, error.parameter
    again = pickle.loads(pickle.dumps(error))  # noqa: S301
    assert (again.code, again.parameter, again.detail) == ("not_found", "", "a miss")
