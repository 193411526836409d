"""State that differs between ranks, or must not: its checkpoints and its checksums. Nothing here is public."""
