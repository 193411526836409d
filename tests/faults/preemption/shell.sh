#!/usr/bin/env bash
# A remote shell for hosts that keep their disk and their /dev/shm from one login to the next: shell.sh HOST COMMAND
# $MACHINES/HOST has both, and the disk appears as $MACHINES/work.
own=$MACHINES/$1
mkdir -p "$own/disk" "$own/memory" "$own/tmp"
exec "$(dirname "$0")/../../../tools/hosts/hosts.sh" in "$1" sh -c \
  "mount --bind $own/disk $MACHINES/work && mount --bind $own/memory /dev/shm && export TMPDIR=$own/tmp XDG_CACHE_HOME=$own/disk && $2"
