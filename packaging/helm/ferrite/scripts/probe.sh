#!/bin/bash
# Requests a path from the pod's own status port. Unlike the kubelet's own probe, it knows maintenance mode and prints reasons.
set -euo pipefail

# A pod in maintenance mode has no server. It must not be restarted, and is not ready.
if [[ -e /run/ferrite/tmp/maintenance ]]; then
  echo "the pod is in maintenance mode"
  [[ $1 == /live ]]
  exit
fi

scheme=http tls=()
if [[ -n ${FERRITE_CA_PATH:-} ]]; then
  scheme=https tls=(--cacert "$FERRITE_CA_PATH" --cert "$FERRITE_CERT_PATH" --key "$FERRITE_KEY_PATH")
fi
# The certificate is checked against the pod's name, but the probe must not depend on DNS or on a proxy.
curl --fail-with-body --silent --show-error --max-time 10 --noproxy '*' --connect-to ::localhost: "${tls[@]}" \
  "$scheme://$POD_HOST:20180$1"

# A pod tries to record its cluster outside the volumes before it is ready. The next probe repeats a failed attempt.
if [[ $1 == /ready && -s ${FERRITE_CLUSTER_FILE:-} && ! -e $FERRITE_CLUSTER_FILE.recorded ]]; then
  if bash /run/ferrite/config/api.sh "$CLUSTER_ID_PATH" --max-time 2 --request PATCH --output /dev/null \
    --header 'Content-Type: application/merge-patch+json' --data "{\"data\": {\"id\": \"$(<"$FERRITE_CLUSTER_FILE")\"}}"; then
    touch "$FERRITE_CLUSTER_FILE.recorded"
  else
    echo "failed to record the cluster's ID in $CLUSTER_ID_PATH; let the pod reach the API server" >/proc/1/fd/2
  fi
fi
