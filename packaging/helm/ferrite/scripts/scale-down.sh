#!/bin/bash
# Drains the stores of all but the first $1 pods, and waits until PD has removed them.
set -euo pipefail
kept=$1

# Prints the ID and the state of each store that has yet to be removed.
remaining() {
  local store
  ferrite ctl --json store | while read -r store; do
    if [[ $store =~ \"address\":\"[^.\"]*-([0-9]+)\."$DOMAIN": ]] && ((BASH_REMATCH[1] >= kept)); then
      [[ $store =~ \"id\":\"([0-9]+).*\"state\":\"([a-z]+)\" ]]
      [[ ${BASH_REMATCH[2]} == removed ]] || echo "${BASH_REMATCH[1]} ${BASH_REMATCH[2]}"
    fi
  done
}

stores=$(remaining)
while read -r id state; do
  [[ -z $id || $state == draining ]] || ferrite ctl store drain "$id"
done <<<"$stores"

# A PD election makes a request fail, which is no reason to give up.
until stores=$(remaining) && [[ -z $stores ]]; do
  sleep 2
done
