"""Data-parallel training by Ray: each actor is a rank, wherever in the cluster Ray puts it.

    python examples/ray_digits.py --ranks 2

Ray starts the processes and gives back what they return. Gradients travel between them over pycoll, which has to be
told three things: the rank, how many there are, and where rank 0 is.
"""

import argparse
import socket
from pathlib import Path

import ray
import torch
from digits import load, train

import pycoll


@ray.remote(num_cpus=1)
class Worker:
    def address(self):
        """Of this actor's machine, with a port that is free there."""
        with socket.socket() as probe:
            probe.bind(("", 0))
            return f"{ray.util.get_node_ip_address()}:{probe.getsockname()[1]}"

    def train(self, rank, ranks, address, arguments):
        torch.set_num_threads(1)
        with pycoll.init(rank=rank, size=ranks, address=address) as comm:
            history = train(arguments, load(arguments.seed, torch.float32), comm)
        return history.accuracies[-1], history.parameters[-1]


def main():
    parser = argparse.ArgumentParser(description="Training of a digit classifier on Ray actors.")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--batch", type=int, default=64, help="samples a step, of all ranks together (64)")
    parser.add_argument("--lr", type=float, default=0.05)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()

    modules = [str(Path(__file__).with_name("digits.py"))]
    ray.init(runtime_env={"py_modules": modules, "env_vars": {"TQDM_DISABLE": "1"}})  # Ray shows lines, and no bars
    workers = [Worker.remote() for _ in range(arguments.ranks)]
    address = ray.get(workers[0].address.remote())
    ended = ray.get([w.train.remote(rank, len(workers), address, arguments) for rank, w in enumerate(workers)])
    alike = all(torch.equal(parameters, ended[0][1]) for _, parameters in ended)
    print(f"{len(workers)} actors: test accuracy {ended[0][0]:.2%}, parameters {'alike' if alike else 'DIFFER'}")
    return not alike


if __name__ == "__main__":
    raise SystemExit(main())
