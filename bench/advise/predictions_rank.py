"""A rank of predictions.py: prints the seconds of an allreduce for each codec and number of KiB, given as JSON."""

import json
import sys
from functools import partial

import numpy as np

import pycoll
from pycoll.cli.advise.speeds import seconds_of
from pycoll.codec import parse
from pycoll.codec.feedback import Feedback

with pycoll.init() as comm:
    for name, kib in json.loads(sys.argv[1]):
        x = np.random.default_rng(comm.rank).standard_normal(kib * 256, np.float32)
        how = {"codec": codec, "feedback": Feedback(x)} if (codec := parse(name)) else {}
        seconds = seconds_of(comm, partial(comm.allreduce, x, out=np.empty_like(x), **how), 1.0)
        if comm.rank == 0:
            print(f"seconds {seconds}", flush=True)
