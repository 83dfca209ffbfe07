#!/bin/bash
# Requests a path from Kubernetes' API server. Further arguments go to curl.
set -euo pipefail

account=/var/run/secrets/kubernetes.io/serviceaccount
exec curl --fail --silent --show-error --cacert $account/ca.crt \
  --header @<(printf 'Authorization: Bearer %s' "$(<$account/token)") "${@:2}" \
  "https://kubernetes.default.svc:$KUBERNETES_SERVICE_PORT/api/v1/$1"
