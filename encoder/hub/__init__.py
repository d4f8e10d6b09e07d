"""Finds and downloads model files from the Hugging Face Hub, without importing torch. Start with `model.py`."""
