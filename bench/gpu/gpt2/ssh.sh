#!/usr/bin/env bash
# Stands in for ssh to the emulated hosts of a group: ssh.sh GROUP [options] ADDRESS COMMAND LINE
# Unlike tools/hosts/launcher.sh, it leaves them one /dev/shm, which MPS needs.
group=$1
shift
while [[ $1 == -* ]]; do
  case $1 in -[liop]) shift 2 ;; *) shift ;; esac
done
host=$group$((${1##*.} - 1))
shift
NCCL_HOSTID=$host exec ip netns exec "$host" unshare --uts sh -c "hostname $host; $*"
