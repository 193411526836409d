"""pycoll under JAX's own collectives. It has no public names: _pycoll_startup.jax calls it. See docs/keras.md."""
