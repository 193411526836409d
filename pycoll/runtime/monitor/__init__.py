"""Events, metrics, timelines, flight records and diagnoses. pycoll/trace.py has the public names."""
