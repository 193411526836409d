"""Measures the links between hosts, and finds the sites."""
