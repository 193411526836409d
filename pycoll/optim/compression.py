"""The public path of Compression, which pickles name."""

from ..training.gradients.compression import Compression

__all__ = ["Compression"]
