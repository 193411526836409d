"""Seeded programs, each run on host arrays and then on torch's and CuPy's arrays on the CUDA mock.

draw.py says what a program is, places.py where its arrays lie, perform.py runs it, differences.py compares the two
runs, and launches.py starts the ranks. `make device-differential DEVICE_DIFFERENTIAL=--help` lists the options.
"""
