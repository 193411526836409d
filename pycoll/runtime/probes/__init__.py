"""Measures the links between hosts, and groups the hosts into sites: sets with fast links inside, slow ones between."""
