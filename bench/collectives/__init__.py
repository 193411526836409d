"""Collectives on one machine and between hosts, beside other libraries."""
