"""`pycoll bench scatter` as a script: mpirun -n 2 python bench/scatter.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "scatter", *sys.argv[1:]]))
