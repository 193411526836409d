#!/usr/bin/env bash
# run_stages.sh FOLDER STAGE...
# Runs `make STAGE` for each, also after a failure, and ends with a table. FOLDER keeps the logs and the results.
# A stage that has passed is not repeated for the same commit, uncommitted changes and variables of make.
set -uo pipefail

fingerprint() {
  local flags=${MAKEFLAGS:-}
  {
    git rev-parse HEAD || echo "$$ $started" # Without git, nothing shows that the sources are the same.
    git diff HEAD
    git ls-files -o --exclude-standard -z | xargs -0r sha256sum
    [[ $flags != *"-- "* ]] || echo "${flags#*-- }"
    echo "${PYTEST_ARGS:-} ${RELEASED:-} ${ASAN_TESTS:-} ${UNSANITIZED:-}"
  } 2>/dev/null | sha256sum
}

folder=$1 rows=() code=0 started=$(date +%s)
mkdir -p "$folder"
trap 'exit 130' INT
sources=$(fingerprint)
for stage in "${@:2}"; do
  name=${stage%% *}
  if [ -e "$folder/$name.passed" ] && read -r seconds tested <"$folder/$name.passed" && [ "$tested" = "$sources" ]; then
    result="passed earlier"
  else
    echo "=== make $stage"
    rm -f "$folder/$name.passed"
    SECONDS=0 result=passed
    ${MAKE:-make} $stage 2>&1 | tee "$folder/$name.log" || result="FAILED, see $folder/$name.log"
    seconds=$SECONDS
    [ "$result" != passed ] || [ "$(fingerprint)" = "$sources" ] || result="FAILED, since the sources changed meanwhile"
    if [ "$result" = passed ]; then echo "$seconds $sources" >"$folder/$name.passed"; else code=1; fi
  fi
  rows+=("$(printf '%-18s %7d  %s' "$name" "$seconds" "$result")")
done
printf '\n%-18s %7s  %s\n' stage seconds "result on $(git describe --always --dirty 2>/dev/null || echo these sources)"
printf '%s\n' "${rows[@]}"
exit $code
