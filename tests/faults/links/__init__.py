"""Jobs with default settings on random networks."""
