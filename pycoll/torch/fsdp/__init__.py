"""Compressed collectives for FSDP2."""

from .state import FSDPState, compress_fsdp
from .state import groups_of as groups_of
from .state import process_groups_of as process_groups_of

__all__ = ["FSDPState", "compress_fsdp"]
