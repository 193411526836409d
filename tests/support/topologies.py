"""Topologies that many tests go through."""

import pycoll
from pycoll.gossip import Exponential, OnePeerExponential, RandomMatching, Ring, Torus

BALANCED = [Ring(), Torus(), Exponential(), OnePeerExponential(), RandomMatching(3)]


def exists(topology, size):
    try:
        topology.check(size)
    except pycoll.InvalidArgument:
        return False
    return True
