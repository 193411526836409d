"""`pycoll bench allgather` as a script: mpirun -n 2 python bench/allgather.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "allgather", *sys.argv[1:]]))
