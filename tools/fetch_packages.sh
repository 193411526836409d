#!/usr/bin/env bash
# fetch_packages.sh FOLDER PACKAGE...: unpacks the distribution's packages there, with the dependencies that this machine
# lacks. It needs apt but not root, and installs nothing system-wide.
set -euo pipefail
command -v apt-get >/dev/null || { echo "${*:2}: fetching needs apt-get, as on Debian or Ubuntu" >&2; exit 1; }
mkdir -p "$1"
target=$(realpath "$1")
shift
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
apt=(apt-get -qq -o APT::Sandbox::User="$(id -un)")
download() {
  local lacking
  lacking=$("${apt[@]}" install --simulate --no-install-recommends "$@" | awk '$1 == "Inst" {print $2}') &&
    "${apt[@]}" download $(printf '%s\n' "$@" $lacking | sort -u)
}
if ! download "$@" 2>/dev/null; then # The system's package lists are missing or stale.
  mkdir -p lists/partial
  apt+=(-o "Dir::State::Lists=$scratch/lists" -o "Dir::Cache=$scratch")
  "${apt[@]}" update
  download "$@"
fi
for package in *.deb; do dpkg-deb -x "$package" "$target"; done
