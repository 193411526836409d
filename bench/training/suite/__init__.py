"""The parts of bench/run.py training_suite."""
