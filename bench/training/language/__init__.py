"""The parts of bench/run.py language_model. Model, text and training loop are those of examples/gpt."""

import harness  # noqa: F401 (It makes the examples importable.)
