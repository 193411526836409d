"""Events, metrics, timelines, flight records and diagnoses. pycoll/trace.py has the public names.

Monitoring has its own sockets, because it must work when a communicator hangs. The C++ core records events and keeps
running totals itself, so metrics need no thread that reads the events.
"""
