# shellcheck shell=bash
# The start of every script that docs.rs generates from a page.
set -e
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
ip link set lo up
databases=()

count_listeners() {
  ss --no-header --listening --tcp --numeric | wc -l
}

before_server() {
  listeners=$(count_listeners)
}

# Waits until the last background process listens and has stopped opening ports.
await_server() {
  local previous=0 current=0
  until ((current > listeners && current == previous)); do
    sleep 0.5
    kill -0 $!
    previous=$current
    current=$(count_listeners)
  done
}

stop_databases() {
  for pid in "${databases[@]}"; do
    kill -KILL "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  done
  databases=()
}

expect_output() {
  grep --quiet --line-regexp --fixed-strings -- "$1" .output || {
    echo "the output lacks this line: $1" >&2
    exit 1
  }
}
