"""The parts of bench/training_suite.py."""
