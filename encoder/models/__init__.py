"""The models that a node can run, and their loaders. Start with `image_encoder.py`, which all runtimes share.

`../load.py` chooses the loader for a spec, and `../presets.py` lists the models that have a short name.
"""
