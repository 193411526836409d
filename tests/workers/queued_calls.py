"""Drawn programs of asynchronous calls, which overlap between hosts, give what they give in turn."""

import os
import random
import time
import warnings
from typing import NamedTuple

import numpy as np
from support import cases
from support.cases import Cases
from support.effort import QUICK
from support.waiting import until

import pycoll

CASES = Cases()
case = CASES.add
SEEDS = int(os.environ.get("PYCOLL_TEST_SEEDS", 2 if QUICK else 20))
ARRAYS, LONGEST, WITH_FEEDBACK = 20, 120_000, 9_000
KINDS = ["allreduce"] * 4 + ["list", "reduce_scatter", "allgather", "broadcast", "reduce", "alltoall", "message"]
CODECS = [None, None, None, "int8", "elias:2", "topk:0.05", "bf16"]


class Step(NamedTuple):
    kind: str
    arrays: list[int]
    count: int
    codec: str | None
    feedback: int | None
    root: int
    late: int | None
    wrong: int | None


def draw(seed, ranks):
    moment = random.Random(seed)

    def rarely_a_rank(one_in):
        return None if moment.randrange(one_in) else moment.randrange(ranks)

    def step():
        kind, codec, feedback = moment.choice(KINDS), moment.choice(CODECS), moment.choice([None, None, 0, 1])
        count = ranks * (1 + moment.randrange(moment.choice([2, 300, 6_000, LONGEST - 1 - ranks]) // ranks + 1))
        if kind != "allreduce" or not codec:
            feedback = None
        wrong = rarely_a_rank(10) if kind == "allreduce" and feedback is None else None
        count = count if feedback is None else WITH_FEEDBACK
        arrays = moment.sample(range(ARRAYS), 2)
        return Step(kind, arrays, count, codec, feedback, moment.randrange(ranks), rarely_a_rank(20), wrong)

    return [step() for _ in range(80)]


def start(comm, step, arrays, feedbacks):
    x, y = (arrays[i][: step.count + (comm.rank == step.wrong)] for i in step.arrays)
    chunk = y[: step.count // comm.size]
    match step.kind:
        case "allreduce":
            feedback = None if step.feedback is None else feedbacks[step.feedback]
            return comm.allreduce(x, "avg", codec=step.codec, feedback=feedback, wait=False)
        case "list":
            return comm.allreduce([x, chunk], "avg", codec=step.codec, wait=False)
        case "reduce_scatter":
            return comm.reduce_scatter(x, chunk, "avg", codec=step.codec, wait=False)
        case "allgather":
            return comm.allgather(chunk, x, codec=step.codec, wait=False)
        case "broadcast":
            return comm.broadcast(x, step.root, wait=False)
        case "reduce":
            return comm.reduce(x, "max", step.root, wait=False)
        case "alltoall":
            return comm.alltoall(x, y, wait=False)
        case _:
            return comm.sendrecv(x, (comm.rank + 1) % comm.size, y, (comm.rank - 1) % comm.size, wait=False)


def outcome_of(work):
    try:
        work.wait()
    except pycoll.MismatchError as error:
        return str(error)
    return ""


def run(program, *, in_turn):
    """All that this rank can see of the program."""
    with cases.comm.dup() as comm:
        arrays = list(np.random.default_rng(comm.rank).standard_normal((ARRAYS, LONGEST + 1), np.float32))
        feedbacks, works = [pycoll.Feedback(arrays[0][:WITH_FEEDBACK]) for _ in range(2)], []
        for step in program:
            time.sleep(0.003 * (comm.rank == step.late))
            works.append(start(comm, step, arrays, feedbacks))
            if in_turn or step.kind == "message":  # Nothing else waits for a message that has started.
                outcome_of(works[-1])
        errors = list(map(outcome_of, works))
        keys = "operation", "sequence", "count", "codec", "algorithm", "outcome"
        events = [[event[key] for key in keys] for event in comm.events() if event["operation"] not in ("send", "recv")]
        data = b"".join(each.tobytes() for each in [*arrays, *(feedback.residual for feedback in feedbacks)])
        return errors, events, comm.stats()["operations"], data


@case
def queued_calls_begin_while_a_rank_is_late():
    with cases.comm.dup() as comm:
        arrays = np.ones((5, 1000), np.float32)
        if comm.rank == 1:
            cases.comm.barrier()
        works = [comm.allreduce(x, codec="bf16" if i % 2 else None, wait=False) for i, x in enumerate(arrays)]
        if comm.rank != 1:
            until(lambda: [event["outcome"] for event in comm.events()].count("under way") == len(arrays))
            cases.comm.barrier()
        assert not any(map(outcome_of, works)) and (arrays == comm.size).all()


@case
def drawn_programs():
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*memory", RuntimeWarning)  # They use arrays again before they wait.
        for seed in range(SEEDS):
            program = draw(seed, cases.SIZE)
            wanted, got = run(program, in_turn=True), run(program, in_turn=seed % 2 and cases.RANK == 1)
            assert [bool(error) for error in got[0]] == [step.wrong is not None for step in program], got[0]
            assert got[:3] == wanted[:3], (seed, got[:3], wanted[:3])
            is_equal = got[3] == wanted[3]
            assert is_equal, f"seed {seed}"
