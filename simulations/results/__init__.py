"""Turns simulations into tables, plots, sweeps and plans. Start with `measure.py`, which computes the figures."""
