"""Code that runs in the processes of a benchmark. The scripts in bench/ start or import it."""
