"""Decides who encodes an image: leases prevent duplicate work, and offers find the fastest member."""
