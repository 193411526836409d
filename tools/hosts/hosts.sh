#!/usr/bin/env bash
# Hosts on one machine: network namespaces on a switch of their own, each with a shaped, full-duplex link.
#   hosts.sh up NAME COUNT RATE [DELAY [LOSS]]   hosts.sh up lab 4 1gbit; RATE may be "none"
#                         "1gbit,1gbit" gives each host eth0 and eth1, of networks of their own
#                         hosts.sh up lab 4 100mbit 25ms 0.1%: far from each other, DELAY one way; needs a C++ compiler
#                         further arguments give far hosts unequal links: 2e6:20e6:0.5 is bit/s up, down, seconds of queue
#   hosts.sh in HOST COMMAND...           runs a command on lab0, lab1, ...: with that host name, and its own /dev/shm and $TMPDIR
#   hosts.sh rate NAME COUNT RATE         changes the rate of near hosts' first link
#   hosts.sh stop NAME                    ends what still runs on them
#   hosts.sh down NAME                    stops and removes them
# NAME ends in a letter.
# Needs root and iproute2. The switch is a bridge in a namespace of its own, so that nothing of it can be seen, or meet
# anything, outside. Beside the namespaces NAME-switch, NAME0, NAME1, ... there are only the hosts' temporary folders.
set -euo pipefail

subnet=10.231. most=64 temporary=/var/tmp/pycoll-host

shape() { # shape NAMESPACE DEVICE: what the device sends, at $rate
  [ "$rate" = none ] && return
  case $rate in
    *mbit) burst=16kb queue=100ms ;; # a longer burst would let whole messages through at once
    [1-9][0-9]gbit) burst=1mb queue=10ms ;;
    *) burst=128kb queue=10ms ;;
  esac
  # A token bucket; its burst is what a fast link sends between two ticks of a coarse clock, its queue a switch's memory.
  tc -n "$1" qdisc replace dev "$2" root handle 1: tbf rate "$rate" burst "$burst" latency "$queue"
}

change_rate() {
  local name=$1 count=$2 i
  rate=$3
  for ((i = 0; i < count; i++)); do
    if [ "$rate" = none ]; then
      tc -n "$name$i" qdisc del dev eth0 root
      tc -n "$name-switch" qdisc del dev "port0-$i" root
    fi
    shape "$name$i" eth0
    shape "$name-switch" "port0-$i"
  done
}

join() { # by a switch whose ports are shaped
  local name=$1 count=$2 line=$3 i
  rate=$4
  ip -n "$name-switch" link add "switch$line" type bridge
  ip -n "$name-switch" link set "switch$line" up
  for ((i = 0; i < count; i++)); do
    ip link add "eth$line" netns "$name$i" type veth peer name "port$line-$i" netns "$name-switch"
    ip -n "$name-switch" link set "port$line-$i" master "switch$line" up
    shape "$name$i" "eth$line"
    shape "$name-switch" "port$line-$i"
  done
}

join_far() { # by a program, which goes with the namespace of the switch
  local name=$1 count=$2 delay=$3 loss=$4 built line i
  built=$(mktemp)
  ${CXX:-c++} -O2 -std=c++20 -o "$built" "$(dirname "$0")/wire.cc"
  delay=${delay/us/e-6} rate=${rate/gbit/e9}
  exec {line}< <(exec ip netns exec "$name-switch" "$built" \
    "$name" "$count" "${rate/mbit/e6}" "${delay/ms/e-3}" "${loss/\%/e-2}" "${@:5}" 2>&1)
  read -r -t 30 -u "$line" answer || true
  rm "$built"
  [ "$answer" = ready ] || { echo "hosts.sh: $answer" >&2; return 1; }
  for ((i = 0; i < count; i++)); do
    ip -n "$name$i" link set eth0 address "$(printf '02:00:00:00:00:%02x' $((i + 1)))" txqueuelen 10000
  done
}

up() {
  local name=$1 count=$2 i line rate=$3 rates
  IFS=, read -ra rates <<<"$rate"
  ((count >= 1 && count <= most)) || { echo "hosts.sh: COUNT is $count, wanted 1 to $most" >&2; exit 2; }
  trap 'down "$name"' ERR
  ip netns add "$name-switch"
  for ((i = 0; i < count; i++)); do ip netns add "$name$i"; done
  if [ -n "${4:-}" ]; then
    # Further networks are near, and the kernel lists them first.
    for ((line = 1; line < ${#rates[@]}; line++)); do join "$name" "$count" "$line" "${rates[line]}"; done
    rate=${rates[0]}
    join_far "$name" "$count" "$4" "${5:-0}" "${@:6}"
  else
    for line in "${!rates[@]}"; do join "$name" "$count" "$line" "${rates[line]}"; done
  fi
  for ((i = 0; i < count; i++)); do
    ip -n "$name$i" link set lo up
    for line in "${!rates[@]}"; do
      ip -n "$name$i" addr add "$subnet$line.$((i + 1))/24" dev "eth$line"
      ip -n "$name$i" link set "eth$line" up
    done
  done
}

in_host() {
  local host=$1
  shift
  exec ip netns exec "$host" unshare --uts --ipc --mount --propagation private "$0" enter "$host" "$@"
}

enter() { # inside the host's namespaces
  local host=$1 name=${1%"${1##*[!0-9]}"} i
  shift
  hostname "$host"
  mount -t tmpfs tmpfs /dev/shm
  { echo "127.0.0.1 localhost"; for ((i = 0; i < most; i++)); do echo "${subnet}0.$((i + 1)) $name$i"; done; } >/dev/shm/hosts
  mount --bind /dev/shm/hosts /etc/hosts
  # As on real hosts, the same path leads to another folder on each. /tmp stays shared, and stands for a home folder.
  export TMPDIR=/dev/shm/tmp
  mkdir -p "$TMPDIR" "$temporary-$host"
  chmod 1777 "$temporary-$host"
  mount --bind "$temporary-$host" "$TMPDIR"
  exec "$@"
}

spaces() {
  # ip complains of namespaces that other processes are making just now.
  ip netns list 2>/dev/null | awk '{print $1}' | grep -E "^$1(-switch|[0-9]+)\$" || true
}

stop() { # stop NAMESPACE...
  local space
  for space in "$@"; do ip netns pids "$space" | xargs -r kill -9 2>/dev/null || true; done
}

down() {
  local space
  stop $(spaces "$1")
  for space in $(spaces "$1"); do
    ip netns del "$space"
    rm -rf "$temporary-$space"
  done
}

case ${1:-} in
  up) shift && up "$@" ;;
  in) shift && in_host "$@" ;;
  enter) shift && enter "$@" ;;
  rate) shift && change_rate "$@" ;;
  stop) stop $(spaces "$2" | grep -v -- -switch) ;;
  down) down "$2" ;;
  *) sed -n '2,11s/^# \?//p' "$0" >&2; exit 2 ;;
esac
