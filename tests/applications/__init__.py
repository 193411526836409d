"""Unchanged programs of other frameworks, over Gloo and with pycoll in its place: `make apps-test`."""
