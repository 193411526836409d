"""A differential test: seeded programs run over Gloo and over pycoll, and their outcomes must be the same.

A program is Python source for each rank, so a report shows exactly what ran. The package `events` has a second kind of
program, in which groups and processes end, signals arrive, and messages come late.

drawing    draw (a program), schedule (its order), collectives, messages, composites (its steps), forms, operands
running    ranks (the processes), runtime (what a program can call), tensors, modes
judging    compare, differences (those that stay on purpose), campaign
"""

import atexit

# Exit handlers that count as registered before pycoll was imported, and so run after pycoll's own.
before_import: list = []
atexit.register(lambda: [handler() for handler in before_import])
