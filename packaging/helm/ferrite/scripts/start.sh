#!/bin/bash
# Starts the pod's store, and a PD member if the pod is one of the first PD_MEMBERS. In maintenance mode, it only waits.
set -euo pipefail
# Process 1 ignores signals that have no handler.
trap 'exit 0' TERM

# Prints the zone of the pod's machine. The volume remembers it, so that a pod also starts while the API server is down.
zone() {
  local saved=/var/lib/ferrite/zone found
  found=$(
    bash /run/ferrite/config/api.sh "nodes/$NODE_NAME" --max-time 10 |
      sed -n 's|.*"topology.kubernetes.io/zone": *"\([^"]*\)".*|\1|p'
  ) || true
  if [[ -n $found ]]; then
    # The disk may be full.
    { echo "$found" >$saved.tmp && mv $saved.tmp $saved; } || true
    echo "$found"
  elif [[ -s $saved ]]; then
    cat $saved
  else
    echo "failed to read the label topology.kubernetes.io/zone of node $NODE_NAME; set it, or turn off placement.zones" >&2
    return 1
  fi
}

# Repeats a command until it succeeds, but only in the script's first minute. A pod then also starts while DNS is down, before the
# liveness probe gives up.
wait_until() {
  local what=$1
  shift
  until "$@" &>/dev/null; do
    if ((SECONDS >= 60)); then
      echo "start the server without waiting any longer until $what" >&2
      return
    fi
    echo "wait until $what" >&2
    sleep 2
  done
}

has_own_name() {
  local address
  read -r address _ < <(timeout 10 getent ahosts "$POD_HOST") && [[ ,$POD_IPS, == *",$address,"* ]]
}

# The probes read this marker and not the list, which can change while the container runs.
marker=/run/ferrite/tmp/maintenance
if grep -qxF "$POD_NAME" /run/ferrite/config/maintenance; then
  touch $marker
  echo "maintenance mode: the server is not running, and its data is in /var/lib/ferrite/data"
  sleep infinity &
  wait
  exit
fi
rm -f $marker

# DNS caches a new pod's old address, or the absence of its name, for about 30 s. The pod would be ready before anyone could reach
# it. Pods of an earlier chart read this script too, and lack the variable.
if [[ -n ${POD_IPS:-} ]]; then
  wait_until "$POD_HOST resolves to $POD_IPS" has_own_name
fi

if [[ -n ${CLUSTER_ID:-} ]]; then
  echo "$CLUSTER_ID" >"$FERRITE_CLUSTER_FILE"
fi

labels=host=$NODE_NAME
if [[ $USE_ZONES == true ]]; then
  labels=zone=$(zone),$labels
fi

if ((${POD_NAME##*-} < PD_MEMBERS)); then
  role=(--role all --name "$POD_NAME" --advertise-pd-addr "$POD_HOST:2379" --initial-cluster "$INITIAL_CLUSTER")
else
  # A new store exits if it cannot find PD, and Kubernetes would delay each further start.
  wait_until "PD responds" ferrite ctl member
  role=(--role store --join "$FERRITE_PD_ADDR")
fi

entry=()
if [[ -n ${ENTRY_ADDR:-} ]]; then
  entry=(--entry-addr "$ENTRY_ADDR")
fi
exec ferrite server --config /run/ferrite/config/ferrite.toml --advertise-addr "$POD_HOST:20160" --labels "$labels" \
  "${role[@]}" "${entry[@]}"
