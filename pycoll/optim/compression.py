"""Re-exports Compression under this module path, which existing pickles refer to."""

from ..training.gradients.compression import Compression

__all__ = ["Compression"]
