"""Finds the other nodes, connects to them and detects their failures. Start with `bootstrapper.py`.

Candidates come from seeds, saved addresses and mDNS (`common/discovery/mdns.py`, which clients use too). After the
first contact, SWIM takes over: `membership.py` is its table, `prober.py` its failure detector and `gossip.py` its
dissemination. `peers/swim_driver.py` performs their I/O, because probes also carry directory updates.
"""
