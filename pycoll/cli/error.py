"""How a command fails."""


class CommandError(Exception):
    """It cannot do what it was asked to; the message says why, and what to do. Exit code 2."""
