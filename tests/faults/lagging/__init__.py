"""Kills in jobs with on_failure="continue" whose GPUs lag their hosts, on the stand-in. No result may be wrong.

    cd tests && python -m faults.lagging --seed 1 --kills 200

workloads.py has what the jobs do, and job.py is a rank through its steps and kills.
"""
