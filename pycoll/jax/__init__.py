"""Runs JAX's own collectives over pycoll. It has no public names: _pycoll_startup.jax calls it.

See docs/reference/keras.md.
"""
