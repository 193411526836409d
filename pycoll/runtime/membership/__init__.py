"""From one group to the next: survivors, newcomers, confirmation and recovery."""
