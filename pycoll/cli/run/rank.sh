# One rank that `pycoll run` starts through mpirun: runs the program that it is given and writes its exit code into
# $PYCOLL_RUN_DIR/<rank>, since an mpirun that lets survivors go on does not pass it on.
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

# pycoll/cli/run/mpirun.py marks the arguments that mpirun would take for its own.
for word; do
  shift
  set -- "$@" "${word#pycoll-argument=}"
done

# Lines pass whole through sed: for --log-dir, for --tag with the rank in front; under MPICH always: its ranks write into
# one pipe, where the parts of their lines would mix. The name of the log is tee's argument, and no part of sed's script.
edited=$PYCOLL_RUN_LOGS$PYCOLL_RUN_TAG
prefix=
[ -n "$PYCOLL_RUN_TAG" ] && prefix="s/^/[$rank] /"
if [ -n "$edited$PMI_RANK" ]; then
  pipe=$(mktemp -u) && mkfifo "$pipe" || exit 1
  (
    trap '' TERM INT HUP USR1 USR2
    [ -z "$PYCOLL_RUN_LOGS" ] && exec sed -u "$prefix"
    tee -- "$PYCOLL_RUN_LOGS/rank$rank.log" | sed -u "$prefix"
  ) <"$pipe" &
  exec >"$pipe"
  rm "$pipe"
  [ -n "$edited" ] && exec 2>&1
fi
"$@"
code=$?
if [ -n "$edited$PMI_RANK" ]; then
  exec >&-
  [ -n "$edited" ] && exec 2>&-
  wait
fi

{ echo "$code" >"$PYCOLL_RUN_DIR/$rank"; } 2>/dev/null
[ "$code" = 0 ] && exit 0
# Open MPI tells the other ranks of a death by signal only; MPICH leaves the others alone on an exit code only.
ulimit -c 0
[ -n "$OMPI_COMM_WORLD_RANK" ] && kill -9 $$
exit "$code"
