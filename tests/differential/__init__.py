"""A differential test: seeded programs run over Gloo and over pycoll, and their outcomes must be the same.

A program is Python source for each rank, so a report shows exactly what ran.

drawing    draw (a program), schedule (its order), collectives, messages, composites (its steps), forms, operands
running    ranks (the processes), runtime (what a program can call), tensors, modes
judging    compare, differences (those that stay on purpose), campaign
"""
