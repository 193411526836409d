"""Connections between processes outside any communicator."""
