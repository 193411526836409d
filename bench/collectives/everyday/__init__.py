"""Parts of bench/run.py ordinary: calls as a program makes them, by pycoll and its peers in the same processes."""
