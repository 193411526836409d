"""Each call as a user of pycoll, mpi4py or torch.distributed writes it. Roots are rank 0.

sendrecv passes arrays round a ring. send_recv is a round trip between an even rank and the next one.
"""

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np

from .gloo import init_gloo

Call = Callable[[], Any]
REDUCTIONS = ("allreduce", "reduce", "reduce_scatter")


class Unsupported(Exception):
    """Why a library cannot make a call."""


class Library(Protocol):
    version: str
    rank: int
    ranks: int

    def barrier(self) -> Any: ...

    def bind(self, call: str, x: Any, out: Any) -> Call:
        """The call on these arrays, with all that can be prepared done. Raises Unsupported."""


class Pycoll:
    """algo: that of the all-reduce."""

    def __init__(self, comm: Any, algo: str | None = None) -> None:
        import pycoll

        self._comm, self._algo, self.barrier, self.rank, self.ranks = comm, algo, comm.barrier, comm.rank, comm.size
        self.version = f"pycoll {pycoll.__version__}, NumPy {np.__version__}"

    def bind(self, call: str, x: Any, out: Any) -> Call:
        comm, rank, algo = self._comm, self.rank, self._algo
        right, left, partner = (rank + 1) % comm.size, (rank - 1) % comm.size, rank ^ 1
        return {
            "allreduce": (lambda: comm.allreduce(x, algo=algo)) if algo else (lambda: comm.allreduce(x)),
            "reduce": lambda: comm.reduce(x, root=0),
            "reduce_scatter": lambda: comm.reduce_scatter(x, out=out),
            "allgather": lambda: comm.allgather(x, out=out),
            "gather": lambda: comm.gather(x, out=out, root=0),
            "scatter": lambda: comm.scatter(x, out=out, root=0),
            "alltoall": lambda: comm.alltoall(x, out=out),
            "broadcast": lambda: comm.broadcast(x, root=0),
            "sendrecv": lambda: comm.sendrecv(x, right, out, left),
            "send_recv": (lambda: (comm.recv(out, partner), comm.send(x, partner)))
            if rank % 2
            else (lambda: (comm.send(x, partner), comm.recv(out, partner))),
            "barrier": lambda: comm.barrier(),
        }[call]


class Mpi4py:
    def __init__(self) -> None:
        import mpi4py
        from mpi4py import MPI

        self._mpi, self.barrier = MPI, MPI.COMM_WORLD.Barrier
        self.rank, self.ranks = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
        vendor, numbers = MPI.get_vendor()
        self.version = f"mpi4py {mpi4py.__version__}, {vendor} {'.'.join(map(str, numbers))}"

    def bind(self, call: str, x: Any, out: Any) -> Call:
        mpi, world = self._mpi, self._mpi.COMM_WORLD
        if str(x.dtype) == "torch.bfloat16":
            if call in REDUCTIONS:
                raise Unsupported("MPI has no sum of bfloat16")
            x, out = [x, mpi.UINT16_T], [out, mpi.UINT16_T]
        rank, in_place = world.rank, mpi.IN_PLACE
        right, left, partner = (rank + 1) % world.size, (rank - 1) % world.size, rank ^ 1
        term, total, whole_x, whole_out = (in_place, x, x, out) if rank == 0 else (x, None, None, None)
        return {
            "allreduce": lambda: world.Allreduce(in_place, x),
            "reduce": lambda: world.Reduce(term, total),
            "reduce_scatter": lambda: world.Reduce_scatter_block(x, out),
            "allgather": lambda: world.Allgather(x, out),
            "gather": lambda: world.Gather(x, whole_out),
            "scatter": lambda: world.Scatter(whole_x, out),
            "alltoall": lambda: world.Alltoall(x, out),
            "broadcast": lambda: world.Bcast(x),
            "sendrecv": lambda: world.Sendrecv(x, right, 0, out, left),
            "send_recv": (lambda: (world.Recv(out, partner), world.Send(x, partner)))
            if rank % 2
            else (lambda: (world.Send(x, partner), world.Recv(out, partner))),
            "barrier": lambda: world.Barrier(),
        }[call]


class Mpi4pyOnHosts(Mpi4py):
    """Open MPI's Reduce_scatter_block is often a reduce and a scatter, which would flatter pycoll on a slow link."""

    def bind(self, call: str, x: Any, out: Any) -> Call:
        usual, world = super().bind(call, x, out), self._mpi.COMM_WORLD
        counts = [len(out)] * world.size
        return (lambda: world.Reduce_scatter(x, out, counts)) if call == "reduce_scatter" else usual


class Gloo:
    """The arguments are those of init_process_group."""

    def __init__(self, address: str = "env://", rank: int = -1, ranks: int = -1) -> None:
        import torch
        import torch.distributed as dist

        init_gloo(address, rank=rank, world_size=ranks)
        self._torch, self._dist, self.barrier = torch, dist, dist.barrier
        self.rank, self.ranks, self.version = dist.get_rank(), dist.get_world_size(), f"torch {torch.__version__}"

    def bind(self, call: str, x: Any, out: Any) -> Call:
        dist, x, out = self._dist, self._torch.as_tensor(x), self._torch.as_tensor(out)
        rank, ranks = self.rank, self.ranks
        right, left, partner = (rank + 1) % ranks, (rank - 1) % ranks, rank ^ 1
        inputs, outputs = (list(x.chunk(ranks)), list(out.chunk(ranks))) if rank == 0 else (None, None)
        # torch 2.13 has renamed these two, and its old names spend time on a warning.
        reduce_scatter = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
        allgather = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)

        def sendrecv() -> None:
            receiving = dist.irecv(out, left)
            dist.send(x, right)
            receiving.wait()

        return {
            "allreduce": lambda: dist.all_reduce(x),
            "reduce": lambda: dist.reduce(x, 0),
            "reduce_scatter": lambda: reduce_scatter(out, x),
            "allgather": lambda: allgather(out, x),
            "gather": lambda: dist.gather(x, outputs, 0),
            "scatter": lambda: dist.scatter(out, inputs, 0),
            "alltoall": lambda: dist.all_to_all_single(out, x),
            "broadcast": lambda: dist.broadcast(x, 0),
            "sendrecv": sendrecv,
            "send_recv": (lambda: (dist.recv(out, partner), dist.send(x, partner)))
            if rank % 2
            else (lambda: (dist.send(x, partner), dist.recv(out, partner))),
            "barrier": lambda: dist.barrier(),
        }[call]

    def close(self) -> None:
        self._dist.destroy_process_group()
