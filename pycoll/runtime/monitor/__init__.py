"""Events, metrics, timelines, flight records and diagnoses. pycoll/trace.py has the public names.

Monitoring has its own sockets, because it must work when a communicator hangs. The core only writes events and updates
totals, so metrics need no reader.
"""
