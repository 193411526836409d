"""Gossip and federations over NumPy arrays need no torch."""

import sys

from support.launch import run_command

PROGRAM = """
import pickle, sys
sys.modules["torch"] = None  # Importing it raises ImportError.
import numpy as np
import pycoll
from pycoll import federated, gossip, loopback

class Clients:
    def __len__(self): return 2
    def parameters(self): return np.zeros(64, np.float32)
    def samples(self, client): return 1
    def train(self, client, parameters, round): return parameters + 2 * client

def body(comm):
    mixer = gossip.Gossip(gossip.Ring(), comm, codec="fp16", gamma=1.0)
    together = federated.Federation(Clients(), federated.Method(codec=pycoll.TopK(1.0)), comm)
    x = mixer.mix(np.full(8, comm.rank, np.float32))
    for thing in (mixer, together):
        together.run(1)
        thing.load_state_dict(pickle.loads(pickle.dumps(thing.state_dict())))
    return float(x[0]), float(together.parameters[0])

print(loopback.run(2, body, timeout=60)[0])
"""


def test_gossip_and_a_federation_run_and_resume() -> None:
    done = run_command([sys.executable, "-c", PROGRAM], 120)
    assert done.stdout.strip() == "(0.5, 2.0)", done.stderr
