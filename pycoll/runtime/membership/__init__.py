"""Changes a group's members: survivors, newcomers, confirmation and recovery."""
