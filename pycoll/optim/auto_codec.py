"""The former path of gradients/auto_codec.py. It is the same module, since programs replace choose() to pin a codec."""

import sys

from ..training.gradients.auto import auto_codec

sys.modules[__name__] = auto_codec
