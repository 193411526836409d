"""`pycoll bench sendrecv` as a script: mpirun -n 2 python bench/sendrecv.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "sendrecv", *sys.argv[1:]]))
