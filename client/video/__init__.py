"""Video and cameras. Start with `watch.py`, which reads frames with `capture` and encodes them with `frame_reuse`."""
