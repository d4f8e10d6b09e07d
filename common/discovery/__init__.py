"""How nodes first meet: mDNS, seeds, the address book."""
