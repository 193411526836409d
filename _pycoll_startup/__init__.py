"""The modules that torch and JAX load at start-up.

They are outside the pycoll package, so that pycoll itself is imported only when it is used.
"""
