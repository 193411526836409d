"""`pycoll bench broadcast` as a script: mpirun -n 2 python bench/broadcast.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "broadcast", *sys.argv[1:]]))
