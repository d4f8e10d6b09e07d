"""Peer discovery through mDNS, seeds and the address book. Start with `mdns.py`."""
