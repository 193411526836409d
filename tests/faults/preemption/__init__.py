"""Runs examples/preemptible.py on hosts with local disks, through drawn faults and restarts.

A life is one job on three or four hosts, some secure and some distant. It draws kills, hangs, preemption notices,
vanished machines, joins by hand, errors on all ranks, divergence, lost disks and reboots.
"""
