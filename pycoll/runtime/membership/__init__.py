"""Changes a group's membership: removes failed ranks, admits new ones, and repeats interrupted operations."""
