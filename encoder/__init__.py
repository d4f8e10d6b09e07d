"""Image encoders: models, image decoding, batching and the worker process that runs inference.

Start with `load.py`, which turns a value of `--encoder` into one of the `models`. A node runs it in a `worker`.
contributing/architecture.md explains how to add a model.

Importing this package opts the process and its children out of ONNX Runtime and OpenVINO telemetry, unless the user has
set the variables below. Both libraries read them on import, and a custom encoder may import either library itself.
"""

import os

os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
os.environ.setdefault("OPENVINO_TELEMETRY_OPTOUT", "1")
