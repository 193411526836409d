"""`pycoll bench reduce_scatter` as a script: mpirun -n 2 python bench/reduce_scatter.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "reduce_scatter", *sys.argv[1:]]))
