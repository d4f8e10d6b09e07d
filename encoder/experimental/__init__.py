"""Techniques that only the benchmarks use."""
