"""The parts of bench/run.py time_to_accuracy."""
