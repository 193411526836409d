"""pycoll under JAX's own collectives."""
