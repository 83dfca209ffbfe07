#!/bin/bash
# Starts the pod's store, and a PD member if the pod is one of the first PD_MEMBERS. In maintenance mode, it only waits.
set -euo pipefail

# Prints the zone of the pod's machine. The volume remembers it, so that a pod also starts while the API server is down.
zone() {
  local account=/var/run/secrets/kubernetes.io/serviceaccount saved=/var/lib/ferrite/zone found
  found=$(
    curl --fail --silent --show-error --max-time 10 --cacert $account/ca.crt \
      --header @<(printf 'Authorization: Bearer %s' "$(<$account/token)") \
      "https://kubernetes.default.svc:$KUBERNETES_SERVICE_PORT/api/v1/nodes/$NODE_NAME" |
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

# The probes read this marker and not the list, which can change while the container runs.
marker=/run/ferrite/tmp/maintenance
if grep -qxF "$POD_NAME" /run/ferrite/config/maintenance; then
  touch $marker
  echo "maintenance mode: the server is not running, and its data is in /var/lib/ferrite/data"
  # Process 1 ignores signals that have no handler.
  trap 'kill $!; exit 0' TERM
  sleep infinity &
  wait
  exit
fi
rm -f $marker

labels=host=$NODE_NAME
if [[ $USE_ZONES == true ]]; then
  labels=zone=$(zone),$labels
fi

if ((${POD_NAME##*-} < PD_MEMBERS)); then
  role=(--role all --name "$POD_NAME" --advertise-pd-addr "$POD_HOST:2379" --initial-cluster "$INITIAL_CLUSTER")
else
  role=(--role store --join "$FERRITE_PD_ADDR")
fi

# Release 0.3.0 rejects this option. Its pods read the same file and script during an upgrade, and after a return to it.
entry=()
if [[ -n ${ENTRY_ADDR:-} && $(ferrite server --help) == *--entry-addr* ]]; then
  entry=(--entry-addr "$ENTRY_ADDR")
fi
exec ferrite server --config /run/ferrite/config/ferrite.toml --advertise-addr "$POD_HOST:20160" --labels "$labels" \
  "${role[@]}" "${entry[@]}"
