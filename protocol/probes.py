"""The digests of the test patterns that streams encode to detect a center crop.

`client/video/frame_reuse/center_crop.py` draws them. Search hides them by digest, which also covers the copies that
older clients have stored.
"""

PROBE_DIGESTS = frozenset(
    bytes.fromhex(digest)
    for digest in (
        "e863150637b174f899b4ecf01011ef4cbef148031e39826854af3415762c2b6e",
        "a4c70db675b6c2431474e9deae742e5e97d0ea88314f131cd7c1b79a34844cf4",
        "40af0f9a444accf2a3d2643ff9a6bd2c804a0c11c79570bde7f43d5e7c7b79bf",
    )
)
