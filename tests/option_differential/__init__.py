"""Seeded training scripts, run on Gloo, over pycoll, and under PYCOLL_CODEC.

docs/internals/testing.md says what must hold.
"""
