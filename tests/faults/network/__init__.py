"""Faults in default and fault-tolerant jobs, on hosts that are network namespaces.

    cd tests && python -m faults --transport network --seed 1 --count 200

kinds.py draws what happens, job.py does it to the processes of process.py, quorum.py says who has to go on, and
verdict.py judges what the processes wrote.
"""
