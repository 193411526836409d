"""Model quality, bytes and time of whole training runs."""

import harness  # noqa: F401 (It makes the examples importable.)
