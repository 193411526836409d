"""Types of the collectives' arguments."""

from collections.abc import Sequence
from typing import Literal, TypeVar

#: A NumPy array, a torch tensor in CPU memory, or anything with the buffer protocol or DLPack; C-contiguous.
Array = TypeVar("Array")

#: The reduction operators. "premul_sum" adds x * factor.
Op = Literal["sum", "avg", "min", "max", "prod", "and", "or", "xor", "premul_sum"]

#: What `algo=` takes; pycoll.algorithms(collective) says which of them a collective has. "nccl" is for arrays on GPUs,
#: and "mpi" for ranks that MPI has started.
Algorithm = str

#: Elements of each rank's chunk, in rank order.
Counts = Sequence[int]
