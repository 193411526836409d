"""Gradient compression for all front ends. reducer.py is the place to start. Nothing here is public.

Keras uses this package too, so only the modules that are about torch import it at their start.
"""
