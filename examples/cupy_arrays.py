"""Averages CuPy arrays over the ranks' GPUs: exactly, and then as 8-bit integers with error feedback.

    pycoll run -n 2 examples/cupy_arrays.py

It needs CuPy, and pycoll built with CUDA. A collective takes its place on CuPy's current stream, between the work
before and after it, so the program needs no synchronize(). Error feedback carries each step's rounding error into the
next, and the mean of the steps' results comes closer and closer to the exact average.
"""

import argparse

import cupy
import numpy as np

import pycoll

COUNT, STEPS = 10_000, 16


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter).parse_args()
    with pycoll.init() as comm:
        cupy.cuda.Device(comm.node_rank % cupy.cuda.runtime.getDeviceCount()).use()
        with cupy.cuda.Stream(non_blocking=True):
            gradient = cupy.asarray(np.random.default_rng(comm.rank).standard_normal(COUNT, np.float32))
            exact = comm.allreduce(gradient, "avg", out=cupy.empty_like(gradient))

            feedback = pycoll.Feedback(gradient)  # Its residual is a CuPy array on the same GPU.
            averages = cupy.empty((STEPS, COUNT), np.float32)
            for step in range(STEPS):
                comm.allreduce(gradient, "avg", out=averages[step], codec="int8", feedback=feedback)
            errors = averages.get() - exact.get()

        if comm.rank == 0:
            print("steps  largest error of their mean")
            for steps in (1, 4, STEPS):
                print(f"{steps:5}  {np.abs(errors[:steps].mean(axis=0)).max():.5f}")


if __name__ == "__main__":
    main()
