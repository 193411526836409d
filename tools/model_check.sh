#!/usr/bin/env bash
# Every state of tests/consensus.pml, by Spin (Debian: apt-get install spin), and a wrong protocol that it must refuse.
set -euo pipefail
command -v spin >/dev/null || { echo "model_check.sh needs Spin (Debian: apt-get install spin)" >&2; exit 1; }
model=$(realpath "$(dirname "$0")/../tests/consensus.pml")
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
cp "$model" .

check() { # check ERRORS RANKS DEATHS [FLAG]
  spin -DN="$2" -DDEATHS="$3" ${4:-} -a consensus.pml >/dev/null
  cc -O1 -w -DSAFETY -DNOREDUCE -DCOLLAPSE -DVECTORSZ=2048 -DMEMLIM=8000 -o pan pan.c
  timeout 900 ./pan -n >said
  echo "$2 ranks, up to $3 dead${4:+, $4}: $(awk '/states, stored/ {print $1}' said) states, $(grep -o 'errors: .*' said)"
  grep -q "errors: $1" said && { [ "$1" != 0 ] || ! grep -qE 'not completed|too small' said; } || { cat said; exit 1; }
}

check 1 3 1 -DFORGETFUL
check 0 3 2
check 0 4 3
check 0 5 1
