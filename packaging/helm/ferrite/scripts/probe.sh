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
exec curl --fail-with-body --silent --show-error --max-time 10 --noproxy '*' --connect-to ::localhost: "${tls[@]}" \
  "$scheme://$POD_HOST:20180$1"
