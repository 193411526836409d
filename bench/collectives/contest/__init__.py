"""What bench/run.py peers is made of: pycoll and its peers measured in one run, in turn."""
