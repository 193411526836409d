"""Seeded training scripts, run under pycoll's optimizers and in one process. docs/testing.md says what must hold."""
