"""Measures the stored results again, and writes the tables and plots that show them."""
