"""`pycoll bench allreduce` as a script: mpirun -n 2 python bench/allreduce.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "allreduce", *sys.argv[1:]]))
