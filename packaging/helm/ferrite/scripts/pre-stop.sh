#!/bin/bash
# Delays the pod's shutdown for up to $1 seconds, until PD and every region keep their quorum without it.
set -euo pipefail

# A pod that is not ready, or does not respond, counts towards no quorum.
bash "$(dirname "$0")/probe.sh" /ready || exit 0
exec ferrite ctl safe-to-stop "$POD_HOST:20160" --wait "${1}s"
