"""From processes to a group: the rendezvous, the roster, the shared segment and the TCP link."""
