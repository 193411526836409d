"""Forms a group out of processes: the rendezvous, the roster, the shared segment and the TCP link."""
