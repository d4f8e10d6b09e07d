"""Client requests, whichever transport carries them: encoder selection, validation and accounting.

Start with `reads.py` or `uploads.py`.
"""
