"""What bench/ordinary.py is made of: calls as a program makes them, by pycoll and its peers in the same processes."""
