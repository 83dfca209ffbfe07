# shellcheck shell=bash disable=SC2154
# The functions for the hidden commands of a page. docs/internals/writing-docs.md lists them.
_databases=()
_nodes=()
_cluster_flags=()
_hosts=0

# retry COMMAND...: repeats a command until it succeeds, and prints the output of its last attempt.
retry() {
  local _deadline=$((SECONDS + ${RETRY_SECONDS:-90})) _last=$_dir/attempt.$BASHPID.${#FUNCNAME[@]}
  until "$@" &>"$_last"; do
    ((SECONDS < _deadline)) || { cat "$_last"; echo "gave up retrying" >&2; return 1; }
    sleep 0.3
  done
  cat "$_last"
}

# prints TEXT COMMAND...: succeeds if the output of the command contains the text, whatever its exit code.
prints() {
  local _printed
  _printed=$("${@:2}" 2>&1) || true
  echo "$_printed"
  [[ $_printed == *"$1"* ]]
}

# lacks TEXT COMMAND...: succeeds if the command succeeds, and its output does not contain the text.
lacks() {
  local _printed _failed=0
  _printed=$("${@:2}" 2>&1) || _failed=1
  echo "$_printed"
  [[ $_failed == 0 && $_printed != *"$1"* ]]
}

# save FILE: writes standard input to a file, and creates its directory.
save() {
  mkdir -p "$(dirname "$1")"
  cat >"$1"
}

# hosts NAME...: gives the names the addresses 10.0.1.1, 10.0.1.2 and so on.
hosts() {
  local name
  for name; do
    _hosts=$((_hosts + 1))
    ip address add "10.0.1.$_hosts/32" dev lo
    echo "10.0.1.$_hosts $name" >>/etc/hosts
  done
}

await_port() {
  retry prints LISTEN ss --no-header --listening --tcp --numeric "sport = $1" >/dev/null
}

# start_node [N] [FLAG...]: starts a single-node database on 127.0.0.N.
start_node() {
  local n=1
  if [[ $1 == [0-9]* ]]; then n=$1; shift; fi
  _spawn_node "$n" "$@"
  _await_node "$n"
}

# start_cluster [FLAG...]: starts nodes 1 to 3 as one cluster, and waits until every region has three replicas.
start_cluster() {
  local n
  _cluster_flags=(--initial-cluster "pd-1=127.0.0.1:2379,pd-2=127.0.0.2:2379,pd-3=127.0.0.3:2379" "$@")
  for n in 1 2 3; do _spawn_node "$n" "${_cluster_flags[@]}"; done
  for n in 1 2 3; do _await_node "$n"; done
  export FERRITE_PD_ADDR=127.0.0.1:2379,127.0.0.2:2379,127.0.0.3:2379
  retry ferrite ctl placement rule check --strict
}

# restart_node N...: starts stopped nodes of start_cluster again.
restart_node() {
  local n
  for n; do _spawn_node "$n" "${_cluster_flags[@]}"; done
  for n; do _await_node "$n"; done
}

# stop_node N [SIGNAL]
stop_node() {
  kill "-${2:-KILL}" "${_nodes[$1]}"
  wait "${_nodes[$1]}" 2>/dev/null || true
}

stop_databases() {
  local pid
  for pid in "${_databases[@]}"; do
    kill -KILL "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  done
  _databases=()
}

_spawn_node() {
  local ip=127.0.0.$1
  ferrite server --data-dir "node-$1" --pd-addr "$ip:2379" --addr "$ip:20160" --status-addr "$ip:20180" "${@:2}" &>"node-$1.log" &
  _nodes[$1]=$!
  _databases+=($!)
}

_await_node() {
  _await "${_nodes[$1]}" _is_ready "127.0.0.$1:20180" || { cat "node-$1.log"; return 1; }
}

# _await PID COMMAND...: repeats a command until it succeeds, and fails if the process exits first.
_await() {
  until "${@:2}"; do
    kill -0 "$1" || return
    sleep 0.1
  done
}

# _is_ready STATUS_ADDRESS
_is_ready() {
  curl --silent --fail --max-time 5 --output /dev/null "http://$1/ready"
}

# A service prints one of these lines once all its ports are open.
_is_serving() {
  grep --quiet --extended-regexp '^(listening on |ready$)' "$_output"
}

_is_listening() {
  [[ $(ss --no-header --listening --tcp --numeric --processes) == *"pid=$!,"* ]]
}
