"""Lets an unchanged frame reuse the features of an earlier key frame. Start with `stream.py`; `policy.py` decides."""
