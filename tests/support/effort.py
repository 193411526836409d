"""How many seeds, moments and sizes a test tries: few in `make test`, more in `make campaigns`."""

import os

QUICK = os.environ.get("PYCOLL_TEST_QUICK") == "1"
FULL = os.environ.get("PYCOLL_TEST_FULL") == "1"
