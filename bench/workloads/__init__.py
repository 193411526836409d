"""What bench/apps.py is made of: whole workloads on two ranks, over Gloo, pycoll and two bounds."""
