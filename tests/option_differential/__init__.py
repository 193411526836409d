"""Seeded training scripts, run on plain Gloo and then under PYCOLL_CODEC. docs/testing.md says what must hold."""
