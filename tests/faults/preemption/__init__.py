"""Runs examples/preemptible.py on hosts with local disks, through drawn faults and restarts."""
