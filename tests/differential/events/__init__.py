"""Programs about what happens around the calls: groups and processes that end, signals, threads and late messages.

A program is a few scenes, and each has only one outcome over Gloo. Ranks order their steps through pipes. A pause only
makes a fault likelier to show, so no verdict depends on it.

drawing    draw (a program), script, exchanges; the scenes are in messages, groups, signals and endings
running    ranks (the processes), runtime (what a program can call), stores
judging    compare
"""
