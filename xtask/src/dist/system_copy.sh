#!/usr/bin/env bash
# shellcheck disable=SC2317 # the functions are called by name, in the copy
# Tests an installation in a copy of this system, whose changes stay in memory. No systemd runs there: `systemctl` enables and
# disables units, and only records the other requests.
#
# Usage: system_copy.sh EMPTY_DIRECTORY PACKAGES test_tarball|test_debian COMMANDS
set -euo pipefail
(($$ == 1)) || { echo "this script changes mounts; run it with cargo xtask dist" >&2; exit 2; }

sudo() { "$@"; }

fail() {
  echo "$1; the requests to systemd were: $(</run/requests)" >&2
  exit 1
}

# Makes the copy look like a booted machine.
prepare() {
  mkdir -p /run/systemd/system
  touch /run/requests
  mv "$(command -v systemctl)" /usr/local/lib/systemctl
  printf '#!/bin/sh\necho "$*" >>/run/requests\nSYSTEMD_OFFLINE=1 exec /usr/local/lib/systemctl "$@"\n' >/usr/bin/systemctl
  chmod +x /usr/bin/systemctl
  # Container images have these files, which keep packages from managing their services and from installing their manuals.
  rm -f /usr/sbin/policy-rc.d /etc/dpkg/dpkg.cfg.d/{docker,excludes}
  echo 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false";' >/etc/apt/apt.conf.d/99-test
  cd /mnt
}

check_installation() {
  id ferrite
  ferrite server --config /etc/ferrite/ferrite.toml --check-config
  ! grep -q start /run/requests || fail "the installation started a service"
  systemctl enable ferrite ferrite-agent
}

test_tarball() {
  eval "$1"
  check_installation
}

test_debian() {
  eval "$1"
  check_installation

  dpkg --install ./*.deb
  [[ $(grep start /run/requests) =~ ^[-a-z\ ]*try-restart\ ferrite-agent.service$ ]] || fail "an upgrade must restart only the agent"

  dpkg --remove ferrite
  grep -q 'stop.* ferrite.service' /run/requests || fail "the removal did not stop the node"
  dpkg --install ./*.deb
  for unit in ferrite ferrite-agent; do
    systemctl is-enabled $unit || fail "the reinstallation left $unit disabled"
  done

  dpkg --purge ferrite
  [[ -z $(find /etc/systemd/system -name 'ferrite*') ]] || fail "the purge left a unit enabled"
}

scratch=$1 root=$1/root
mount --types tmpfs tmpfs "$scratch"
mkdir "$scratch"/{root,changes,work}
mount --types overlay overlay --options "lowerdir=/,upperdir=$scratch/changes,workdir=$scratch/work" "$root"
mount --types proc proc "$root/proc"
mount --types tmpfs tmpfs "$root/run"
mount --rbind /dev "$root/dev"
mount --bind --read-only "$2" "$root/mnt"
env --ignore-environment PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive \
  chroot "$root" bash -euo pipefail -c "$(declare -f); prepare; $3 \"\$1\"" test "$4"
