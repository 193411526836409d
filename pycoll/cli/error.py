"""The exception with which a command fails."""


class CommandError(Exception):
    """A command cannot do what was asked, and exits with code 2. The message says why, and what to do."""
