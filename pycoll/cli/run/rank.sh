# One rank that `pycoll run` starts through mpirun: runs the program that it is given and reports its exit code,
# since an mpirun that lets survivors go on does not pass it on.
rank=${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-0}}
export PYCOLL_RUN_RANK="$rank" PYCOLL_RUN_HOST="$(uname -n)"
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

python= input=
case $1 in --python=*) python=${1#--python=} && shift ;; esac
case $1 in --input=*) input=${1#--input=} && shift ;; esac
# pycoll/cli/run/mpirun.py marks the arguments that mpirun would take for its own.
for word; do
  shift
  set -- "$@" "${word#pycoll-argument=}"
done

# Writes a message of relay.py twice, because mpirun may cut one apart and put another rank's output in between.
tell() { printf '\036pycoll-run %s;\n' "$*" "$*" >&2; }

# mpirun loses the end of standard input, or fails if a rank reads it slowly. So standard_input.py sends it in chunks, one
# for each request, and marks its end.
feeder=
if [ "$input" = chunks ] && [ "$rank" = 0 ] && pipe=$(mktemp -u) && mkfifo "$pipe"; then
  exec 9<&0
  (
    trap '' TERM INT HUP USR1 USR2
    unset PYCOLL_RUN_RANK
    exec <&9 >"$pipe"
    count=0
    while tell input $((count += 1)) && chunk=$(exec head -n 1 2>/dev/null); do
      case $chunk in
        'input ') exit ;;
        'input '*) printf '%s\n' "${chunk#input }" | base64 -d 2>/dev/null || exit ;; # The rank has closed its input.
        *) break ;;
      esac
    done
    echo "pycoll run: mpirun has lost a part of rank 0's input; --launcher env does without mpirun" >&2
    kill -9 $$
  ) &
  feeder=$!
  exec <"$pipe" 9<&-
  rm "$pipe"
elif [ -n "$input" ]; then
  exec </dev/null
fi

# On the machine of `pycoll run` the output goes straight to it, past mpirun, which holds unfinished lines back or mixes
# them. Elsewhere lines.py tags and logs it, and gives mpirun whole lines.
own=$rank.$PYCOLL_RUN_HOST is_local=
out=$PYCOLL_RUN_DIR/out.$own errors=$PYCOLL_RUN_DIR/errors.$own terminal=$PYCOLL_RUN_DIR/terminal
if [ -O "$PYCOLL_RUN_DIR" ] && [ -e "$out" ]; then
  [ -e "$errors" ] || errors=$out
  # This shell may lead a session, and would then take a terminal that it opens for its own.
  (
    [ ! -r "$terminal" ] || exec <"$terminal"
    exec "$@" >"$out" 2>"$errors"
  )
  code=$? is_local=1
elif [ -x "$python" ] && pipe=$(mktemp -u) && mkfifo "$pipe"; then
  (
    trap '' TERM INT HUP USR1 USR2
    exec <"$pipe"
    rm "$pipe"
    exec "$python" -I -S "${0%/*}/lines.py" "$rank"
  ) &
  if [ -n "$PYCOLL_RUN_LOGS$PYCOLL_RUN_TAG" ]; then "$@" >"$pipe" 2>&1; else "$@" >"$pipe"; fi
  code=$?
  wait $!
else
  "$@"
  code=$?
fi
[ -z "$feeder" ] || kill -9 "$feeder" 2>/dev/null

# An empty file can be made on a full disk. Other hosts lack the folder.
if ! { [ -O "$PYCOLL_RUN_DIR" ] && true >"$PYCOLL_RUN_DIR/exit.$rank.$code"; } 2>/dev/null || [ -z "$is_local" ]; then
  tell exit "$rank" "$code"
fi
[ "$code" = 0 ] && exit 0
# Open MPI tells the other ranks of a death by signal only; MPICH leaves the others alone on an exit code only.
ulimit -c 0
[ -n "$OMPI_COMM_WORLD_RANK" ] && [ "$OMPI_MCA_mpi_ft_enable" != 0 ] && kill -9 $$
exit "$code"
