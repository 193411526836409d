"""The CPU time and memory of SparseLoCo's synchronizations of one matrix.

    pycoll run -n 2 bench/run.py synchronization 4096x4096 50257x768

Memory is the growth of the peak resident size over the matrix and its gradient, in bytes per parameter.
"""

import ctypes
import statistics
import time
from pathlib import Path

import torch
from harness.command import fail, parser_of
from harness.machine import peak_resident_kib

import pycoll

M_MMAP_THRESHOLD = -3


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("shapes", nargs="+", type=shape, metavar="ROWSxCOLUMNS", help="of the matrices")
    parser.add_argument("--rounds", type=int, default=3, help="synchronizations, of which the median counts")
    args, comm = parser.parse_args(), pycoll.init()
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 17)  # Freed arrays then leave the resident set.
    torch.set_num_threads(1)
    torch.manual_seed(comm.rank)
    measure(comm, [512, 1024], 1)  # The first one loads libraries.
    for sizes in args.shapes:
        seconds, peak = measure(comm, sizes, args.rounds)
        if comm.rank == 0:
            print(f"{sizes}: {seconds:.2f} s, and {peak:.1f} bytes per parameter at the peak")


def measure(comm: pycoll.Communicator, sizes: list[int], rounds: int) -> tuple[float, float]:
    matrix = torch.nn.Parameter(torch.zeros(sizes))
    matrix.grad = torch.randn(sizes)
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    before, seconds = peak_resident_kib(), []
    optimizer = pycoll.SparseLoCo(torch.optim.SGD([matrix]), comm=comm)
    for _ in range(rounds):
        optimizer.step()
        comm.barrier()
        start = time.process_time()
        optimizer.synchronize()
        seconds.append(time.process_time() - start)
    peak = 1024 * (peak_resident_kib() - before) / matrix.numel()
    optimizer.close()
    values = matrix.detach().flatten()
    if len(set(comm.allgather_object(float(values.sum())))) > 1 or not values.dot(matrix.grad.flatten()) < 0:
        fail("the ranks differ, or the matrix has not moved against its gradient")
    return statistics.median(seconds), peak


def shape(text: str) -> list[int]:
    return [int(size) for size in text.split("x")]
