"""The cost and accuracy of tracing and of `pycoll top`."""
