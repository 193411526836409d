"""The parts of bench/language_model.py. Model, text and training loop are those of examples/gpt."""

import harness  # noqa: F401 (It makes the examples importable.)
