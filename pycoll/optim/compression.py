"""The public path of Compression, which pickles name."""

from ..gradients.compression import Compression

__all__ = ["Compression"]
