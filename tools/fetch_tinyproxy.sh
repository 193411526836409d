#!/usr/bin/env bash
# Puts the distribution's tinyproxy into the given folder. It needs apt but not root, and installs nothing system-wide.
set -euo pipefail
target=$(realpath "$1")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
if ! apt-get -qq download tinyproxy-bin 2>/dev/null; then  # The system's package lists are missing or stale.
  mkdir -p lists/partial
  own=(-qq -o "Dir::State::Lists=$scratch/lists" -o "Dir::Cache=$scratch")
  apt-get "${own[@]}" update
  apt-get "${own[@]}" download tinyproxy-bin
fi
dpkg-deb -x tinyproxy-bin_*.deb .
install usr/bin/tinyproxy "$target"
