# One rank that `pycoll run` starts through mpirun: runs the program that it is given and reports its exit code,
# since an mpirun that lets survivors go on does not pass it on.
rank=${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-0}}
export PYCOLL_RUN_RANK="$rank" PYCOLL_RUN_HOST="$(uname -n)"
# What torchrun would say, beside MASTER_ADDR and MASTER_PORT, for scripts that ask torch.
export RANK="$rank" WORLD_SIZE="${OMPI_COMM_WORLD_SIZE:-${PMI_SIZE:-1}}"
export LOCAL_RANK="${OMPI_COMM_WORLD_LOCAL_RANK:-${MPI_LOCALRANKID:-$rank}}"
export LOCAL_WORLD_SIZE="${OMPI_COMM_WORLD_LOCAL_SIZE:-${MPI_LOCALNRANKS:-$WORLD_SIZE}}"
export ROLE_RANK="$rank" ROLE_WORLD_SIZE="$WORLD_SIZE" ROLE_NAME="${ROLE_NAME-default}"
export TORCHELASTIC_RUN_ID="${TORCHELASTIC_RUN_ID-none}"
export TORCHELASTIC_RESTART_COUNT="${TORCHELASTIC_RESTART_COUNT-0}" TORCHELASTIC_MAX_RESTARTS="${TORCHELASTIC_MAX_RESTARTS-0}"
trap : TERM INT HUP USR2 # the program decides what these mean, and is waited for
if [ -n "$PMI_RANK" ]; then
  trap '' USR1 # MPICH's launcher reports a peer's death by SIGUSR1, which would end a program that does not expect it
else
  trap : USR1
fi

python= input= slots=
case $1 in --python=*) python=${1#--python=} && shift ;; esac
case $1 in --input=*) input=${1#--input=} && shift ;; esac
case $1 in --slots=*) slots=${1#--slots=}, && shift ;; esac
# pycoll/cli/run/mpirun.py marks the arguments that mpirun would take for its own.
for word; do
  shift
  set -- "$@" "${word#pycoll-argument=}"
done

# No mpirun tells a rank which host it is on. Hosts that mpirun has chosen itself are taken to have equally many ranks.
node=$((rank / LOCAL_WORLD_SIZE)) nodes=$(((WORLD_SIZE - 1) / LOCAL_WORLD_SIZE + 1))
if [ -n "$slots" ] && [ "$nodes" != 1 ]; then
  first=0 nodes=0 index=0 rest=
  while [ "$first" -lt "$WORLD_SIZE" ]; do
    [ -n "$rest" ] || rest=$slots index=0
    [ "$first" -gt "$rank" ] || node=$index
    first=$((first + ${rest%%,*})) rest=${rest#*,} index=$((index + 1))
    [ "$index" -le "$nodes" ] || nodes=$index
  done
fi
export GROUP_RANK="$node" GROUP_WORLD_SIZE="$nodes"

# Writes a message of relay.py twice, because mpirun may cut one apart and put another rank's output in between.
report() { printf '\036pycoll-run %s;\n' "$*" "$*" >&2; }

# Makes the pipes $pipe and $pipe.end. This shell holds the second while the program runs, and the program does not, so a
# helper that reads it as descriptor 3 learns of the program's end whatever children that leaves.
make_pipes() { pipe=$(mktemp -u) && mkfifo "$pipe" "$pipe.end"; }

# mpirun reads standard input ahead, loses its end, or fails if a rank reads it slowly. So standard_input.py sends it in
# chunks, one for each request, and marks its end.
feed() {
  trap '' TERM INT HUP USR1 USR2
  unset PYCOLL_RUN_RANK
  exec <&9 9<&- 3<"$pipe.end" >"$pipe"
  rm "$pipe" "$pipe.end"
  [ ! -x "$python" ] || exec "$python" -I -S "${0%/*}/feeder.py"
  echo "pycoll run: rank 0's host lacks $python, so standard input is read ahead; </dev/null avoids that" >&2
  count=0
  while report input $((count += 1)) && chunk=$(exec head -n 1 2>/dev/null); do
    case $chunk in
      'input ') exit ;;
      'input '*) printf '%s\n' "${chunk#input }" | base64 -d 2>/dev/null || exit ;; # The rank has closed its input.
      *) break ;;
    esac
  done
  echo "pycoll run: mpirun has lost a part of rank 0's input; --launcher env does without mpirun" >&2
  kill -9 $$
}

# On the machine of `pycoll run` the output goes straight to it, past mpirun, which holds unfinished lines back or mixes
# them. Elsewhere lines.py tags and logs it, and gives mpirun whole lines.
own=$rank.$PYCOLL_RUN_HOST is_local=
out=$PYCOLL_RUN_DIR/out.$own errors=$PYCOLL_RUN_DIR/errors.$own terminal=$PYCOLL_RUN_DIR/terminal
run() {
  if [ -O "$PYCOLL_RUN_DIR" ] && [ -e "$out" ]; then
    [ -e "$errors" ] || errors=$out
    # This shell may lead a session, and would then take a terminal that it opens for its own.
    (
      [ ! -r "$terminal" ] || exec <"$terminal"
      exec "$@" >"$out" 2>"$errors"
    )
    code=$? is_local=1
  elif [ -x "$python" ] && make_pipes; then
    (
      trap '' TERM INT HUP USR1 USR2
      exec 3<"$pipe.end" <"$pipe"
      rm "$pipe" "$pipe.end"
      exec "$python" -I -S "${0%/*}/lines.py" "$rank"
    ) &
    {
      if [ -n "$PYCOLL_RUN_LOGS$PYCOLL_RUN_TAG" ]; then (exec "$@") >"$pipe" 2>&1; else (exec "$@") >"$pipe"; fi
      code=$?
    } >"$pipe.end"
    wait $!
  else
    (exec "$@")
    code=$?
  fi
}

if [ "$input" = chunks ] && [ "$rank" = 0 ] && make_pipes; then
  { feed & } 9<&0
  feeder=$!
  { run "$@" <"$pipe"; } 0>"$pipe.end"
  [ -x "$python" ] || kill -9 "$feeder" 2>/dev/null
  wait "$feeder" 2>/dev/null
else
  [ -z "$input" ] || exec </dev/null
  run "$@"
fi

# An empty file can be made on a full disk. Other hosts lack the folder.
if ! { [ -O "$PYCOLL_RUN_DIR" ] && true >"$PYCOLL_RUN_DIR/exit.$rank.$code"; } 2>/dev/null || [ -z "$is_local" ]; then
  report exit "$rank" "$code"
fi
if [ -z "$is_local" ] && [ -x "$python" ]; then
  (trap '' TERM INT HUP USR1 USR2 && exec "$python" -I -S "${0%/*}/members.py" "$rank")
fi
[ "$code" = 0 ] && exit 0
# Open MPI tells the other ranks of a death by signal only; MPICH leaves the others alone on an exit code only.
ulimit -c 0
[ -n "$OMPI_COMM_WORLD_RANK" ] && [ "$OMPI_MCA_mpi_ft_enable" != 0 ] && kill -9 $$
exit "$code"
