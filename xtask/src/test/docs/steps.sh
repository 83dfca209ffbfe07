# shellcheck shell=bash disable=SC2154
# Runs and checks the commands of a page. Each _step function takes the line number, the command and its expected exit code, and
# then each line of shown output followed by its pattern. Step N leaves the files N.command and N.output for the transcript.
_steps=0

_step() {
  _begin "$@"
  if (($3 == 0)); then
    # Outside a condition, so that `set -e` also applies within a loop or a function.
    eval "$2" &>"$_output"
    _check_output "${@:4}"
  else
    _attempt "$@"
  fi
}

_step_retried() {
  _begin "$@"
  retry _attempt "$@"
}

_step_in_background() {
  _begin "$@"
  eval "$2" &>"$_output"
  retry _check_output "${@:4}"
}

_begin() {
  # Some races need one command to be late and the next one to be early.
  if ((_pause_ms > 0 && RANDOM % 2)); then sleep "$((RANDOM * _pause_ms / 32768))e-3"; fi
  _output=$_dir/$((++_steps)).output
  echo "[line $1, at $SECONDS s] \$ ${2%%$'\n'*}" >"$_dir/$_steps.command"
}

_attempt() {
  local _status=0
  eval "$2" &>"$_output" || _status=$?
  ((_status == $3)) || { echo "the exit code is $_status instead of $3" >&2; return 1; }
  _check_output "${@:4}"
}

_check_output() {
  while (($#)); do
    grep --quiet --text --extended-regexp -- "$2" "$_output" || { echo "the output lacks this line: $1" >&2; return 1; }
    shift 2
  done
}
