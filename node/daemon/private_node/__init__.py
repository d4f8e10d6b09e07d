"""The lock, data directories and disk budget of the private node. Start with `../private_process.py`."""
