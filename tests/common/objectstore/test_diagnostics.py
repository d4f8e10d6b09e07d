"""obstore errors are classified and reduced to one-line messages."""

from __future__ import annotations

import pytest
from edgecache.common.objectstore.diagnostics import MESSAGE_CHARS_MAX, FailureKind, diagnose

REQUEST = "Error performing GET http://nas:9000/bucket/a%20b/c in 2.01ms"


def response_error(status: str, code: str, message: str, details: str = "") -> str:
    """Return obstore's text for an error response. Azure and Amazon put a newline after the XML declaration."""
    error = f"<Error><Code>{code}</Code><Message>{message}</Message>{details}</Error>"
    response = f'non-2xx status code: {status}: <?xml version="1.0" encoding="UTF-8"?>\n{error}'
    return f"Generic S3 error: {REQUEST} - Server returned {response}\n\nDebug source:\nGeneric {{ store: S3 }}"


def connection_error(cause: str) -> str:
    return (
        f"Generic S3 error: {REQUEST}, after 2 retries  - HTTP error: error sending request\n\nDebug source:\n{cause}"
    )


@pytest.mark.parametrize(
    ("text", "kind", "message"),
    [
        (
            response_error("403 Forbidden", "AccessDenied", "Access Denied"),
            FailureKind.PERMISSION,
            "AccessDenied: Access Denied",
        ),
        (
            response_error("403 Forbidden", "RequestTimeTooSkewed", "…"),
            FailureKind.CREDENTIALS,
            "the clock of this device is wrong",
        ),
        (
            response_error("400 Bad Request", "ExpiredToken", "…"),
            FailureKind.CREDENTIALS,
            "the session token has expired",
        ),
        (response_error("404 Not Found", "NoSuchBucket", "…"), FailureKind.BUCKET, "there is no such bucket"),
        (
            response_error("503 Service Unavailable", "SlowDown", "…"),
            FailureKind.TRANSIENT,
            "the store is throttling requests",
        ),
        (response_error("403 Forbidden", "InvalidObjectState", "…"), FailureKind.ARCHIVED, "the object is archived"),
        (
            response_error("403 Forbidden", "Quota", "Pay first\nRequestId:1"),
            FailureKind.PERMISSION,
            "Quota: Pay first",
        ),
        (response_error("400 Bad Request", "EntityTooLarge", "It is"), FailureKind.TRANSIENT, "EntityTooLarge: It is"),
        (
            "DeleteObjects request failed for key a/b: Access Denied (code: AccessDenied)",
            FailureKind.PERMISSION,
            "AccessDenied: ",
        ),
        (
            f"{REQUEST} - Received redirect without LOCATION, this normally indicates …",
            FailureKind.REGION,
            "set AWS_REGION",
        ),
        (
            f"{REQUEST} - Server returned non-2xx status code: 403 Forbidden: ",
            FailureKind.PERMISSION,
            "HTTP status 403",
        ),
        (
            f"{REQUEST} - Server returned non-2xx status code: 400 Bad Request: ",
            FailureKind.CREDENTIALS,
            "HTTP status 400",
        ),
        (
            f"{REQUEST} - Server returned non-2xx status code: 500 Internal Server Error: ",
            FailureKind.TRANSIENT,
            "HTTP status 500",
        ),
        (
            "… for path External AWS credential provider: UnauthorizedSSOTokenError: The SSO session has expired\nmore",
            FailureKind.CREDENTIALS,
            "no credentials: The SSO session has expired",
        ),
        (
            "Error performing PUT http://nowhere/latest/api/token in 1s - HTTP error: error sending request",
            FailureKind.CREDENTIALS,
            "no credentials: none are set in the environment, and this machine has no instance role",
        ),
        (
            connection_error('ConnectError("tcp connect error", Os { code: 111, message: "Connection refused" })'),
            FailureKind.TRANSIENT,
            "http://nas:9000: Connection refused",
        ),
        (
            connection_error("error: InvalidCertificate(\n    UnknownIssuer,\n)"),
            FailureKind.TRANSIENT,
            "http://nas:9000: its certificate is not trusted (UnknownIssuer): set AWS_CA_BUNDLE",
        ),
        (
            connection_error("source: reqwest::Error { source: TimedOut }"),
            FailureKind.TRANSIENT,
            "http://nas:9000: the request timed out",
        ),
        (
            connection_error("hyper::Error(\n    IncompleteMessage,\n)"),
            FailureKind.TRANSIENT,
            "http://nas:9000: the connection closed unexpectedly",
        ),
        (
            "Generic S3 error: Error getting list response body: …\n\nDebug source:\n{ error: IncompleteBody }",
            FailureKind.TRANSIENT,
            "the object store: the connection closed unexpectedly",
        ),
        (
            connection_error("hyper::Error(\n    Parse(\n    Version,\n))"),
            FailureKind.TRANSIENT,
            "the server is not an object store",
        ),
        (
            "Generic S3 error: Got invalid list response: no XML",
            FailureKind.TRANSIENT,
            "the server is not an object store",
        ),
        (
            "Generic LocalFileSystem error: Unable to copy data\n\nDebug source: …",
            FailureKind.TRANSIENT,
            "Unable to copy data",
        ),
    ],
)
def test_error_is_classified_and_summarized(text: str, kind: FailureKind, message: str) -> None:
    diagnosis = diagnose(text)
    assert diagnosis.kind is kind
    assert message in diagnosis.message
    assert diagnosis.message.isprintable()


def test_permission_and_region_are_extracted() -> None:
    amazon = "User: arn:aws:iam::1:user/robot is not authorized to perform: s3:ListBucket on resource: …"
    assert diagnose(response_error("403 Forbidden", "AccessDenied", amazon)).permission == "s3:ListBucket"
    google = "<Details>robot@home does not have storage.objects.get access to the object.</Details>"
    assert (
        diagnose(response_error("403 Forbidden", "AccessDenied", "Access denied.", google)).permission
        == "storage.objects.get"
    )
    malformed = "the region 'us-east-1' is wrong; expecting 'eu-west-1'"
    assert diagnose(response_error("400 Bad Request", "AuthorizationHeaderMalformed", malformed)).region == "eu-west-1"


def test_message_is_sanitized_and_truncated() -> None:
    message = diagnose(response_error("500 Internal Server Error", "Odd", "\x1b[31m" + 1000 * "a")).message
    assert message.isprintable()
    assert len(message) == MESSAGE_CHARS_MAX + 1


def test_file_error_starts_with_its_reason_and_shortens_digests() -> None:
    text = f"Generic LocalFileSystem error: Unable to open file /nas/{'ab' * 32}: Read-only file system (os error 30)"
    assert diagnose(text).message == "Read-only file system: Unable to open file /nas/abababab…"
