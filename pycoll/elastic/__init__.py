"""Training that goes on when machines fail. Nothing is imported here: only snapshots need torch."""
