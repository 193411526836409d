"""Checks that the ranks train one model, and warnings about scripts in which they do not."""
