"""Messages other than arrays between the ranks' Python code. Communicators are used only through a protocol."""
