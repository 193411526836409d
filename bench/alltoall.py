"""`pycoll bench alltoall` as a script: mpirun -n 2 python bench/alltoall.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "alltoall", *sys.argv[1:]]))
