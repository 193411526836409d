"""Random programs of messages, each of which would finish with unlimited buffers."""
