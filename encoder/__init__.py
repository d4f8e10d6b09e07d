"""Image encoders: models, image decoding, batching and the worker process that runs inference."""
