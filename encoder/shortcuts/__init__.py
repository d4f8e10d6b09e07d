"""Shortcuts: optimizations that trade a measured loss of fidelity for faster vision transformer inference.

The *baseline* is the unmodified model. *Fidelity* is the cosine similarity to the baseline's features. A *bridge* is a
fitted linear correction that recovers some of the lost fidelity. A *tower* is any function from pixels to features.

Start with `options.py`, which lists the choices, and `build.py`, which applies them.
"""
