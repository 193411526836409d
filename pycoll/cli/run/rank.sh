# One rank that `pycoll run` starts through mpirun: runs the program that it is given and leaves its exit code in
# $PYCOLL_RUN_DIR, since an mpirun that lets survivors go on does not pass it on.
rank=${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-0}}
export PYCOLL_RUN_RANK="$rank"
# What torchrun would say, beside MASTER_ADDR and MASTER_PORT, for scripts that ask torch.
export RANK="$rank" WORLD_SIZE="${OMPI_COMM_WORLD_SIZE:-${PMI_SIZE:-1}}"
export LOCAL_RANK="${OMPI_COMM_WORLD_LOCAL_RANK:-${MPI_LOCALRANKID:-$rank}}"
export LOCAL_WORLD_SIZE="${OMPI_COMM_WORLD_LOCAL_SIZE:-${MPI_LOCALNRANKS:-$WORLD_SIZE}}"
trap : TERM INT HUP USR2 # the program decides what these mean, and is waited for
if [ -n "$PMI_RANK" ]; then
  trap '' USR1 # MPICH's launcher reports a peer's death by SIGUSR1, which would end a program that does not expect it
else
  trap : USR1
fi

python=
case $1 in --python=*) python=${1#--python=} && shift ;; esac
# pycoll/cli/run/mpirun.py marks the arguments that mpirun would take for its own.
for word; do
  shift
  set -- "$@" "${word#pycoll-argument=}"
done

# On the machine of `pycoll run` the output goes straight to it, past mpirun, which holds unfinished lines back or mixes
# them. Elsewhere lines.py tags and logs it, and gives mpirun whole lines.
own=$rank.$(uname -n)
out=$PYCOLL_RUN_DIR/out.$own errors=$PYCOLL_RUN_DIR/errors.$own
if [ -O "$PYCOLL_RUN_DIR" ] && [ -e "$out" ]; then
  [ -e "$errors" ] || errors=$out
  "$@" >"$out" 2>"$errors"
  code=$?
elif [ -x "$python" ] && pipe=$(mktemp -u) && mkfifo "$pipe"; then
  (
    trap '' TERM INT HUP USR1 USR2
    exec <"$pipe"
    rm "$pipe"
    exec "$python" -I -S "${0%/*}/lines.py" "$rank"
  ) &
  if [ -n "$PYCOLL_RUN_LOGS$PYCOLL_RUN_TAG" ]; then "$@" >"$pipe" 2>&1; else "$@" >"$pipe"; fi
  code=$?
  wait
else
  "$@"
  code=$?
fi

{ true >"$PYCOLL_RUN_DIR/exit.$rank.$code"; } 2>/dev/null # An empty file can be made on a full disk.
[ "$code" = 0 ] && exit 0
# Open MPI tells the other ranks of a death by signal only; MPICH leaves the others alone on an exit code only.
ulimit -c 0
[ -n "$OMPI_COMM_WORLD_RANK" ] && [ "$OMPI_MCA_mpi_ft_enable" != 0 ] && kill -9 $$
exit "$code"
