"""By this, _pycoll_torch tells pycoll how to import itself. Neither can hold it, or each would import the other."""

from contextvars import ContextVar

#: Whether it is torch that imports pycoll, which then leaves out what the backend does not need. See pycoll/lazy.py.
imports_lazily = ContextVar("imports_lazily", default=False)
