"""Faults in real ranks, drawn by a seed: who must notice them does, soon, in a sentence, and all numbers are right.

    cd tests && python -m faults --seed 1 --count 1000

kinds.py has what can happen, workload.py what ranks do meanwhile, injection.py draws one of each, rank.py is a rank
through it, driver.py starts ranks, and verdict.py judges what they wrote. network/ does the same for
jobs that go on after losses, with faults of the network.
"""
