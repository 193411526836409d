"""Starts, secures and monitors a job, and recovers it from failures. Nothing here is public."""
