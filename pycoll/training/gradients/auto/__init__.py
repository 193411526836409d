"""How codec="auto" measures the step and the link, and chooses a codec."""
