"""Turns image files into model inputs. Start with `decoding.py`; `preprocessing.py` resizes and normalizes."""
