"""What the Python code of ranks says to each other beside arrays. It knows communicators by what they do."""
