# shellcheck shell=bash
# ROOT TOOLCHAIN USER SCRIPT: runs SCRIPT as USER in /ferrite of the system in ROOT. An empty TOOLCHAIN means no Rust.
# It runs in its own mount and PID namespaces, so no mount or process remains afterwards.
set -euo pipefail
root=$1 toolchain=$2 user=$3 script=$4

# Installed packages must not start their services.
printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
chmod +x "$root/usr/sbin/policy-rc.d"

mkdir -p "$root/opt/rust" "$root/host"
mount --bind "$root" "$root"
if [[ $toolchain ]]; then
  mount --bind --read-only "$toolchain" "$root/opt/rust"
fi
# It is down in a new network namespace.
ip link set lo up
mount --rbind /dev "$root/dev"
mount --rbind /sys "$root/sys"
mount --types proc proc "$root/proc"

# Some tests create user namespaces, which the kernel forbids after chroot.
cd "$root"
pivot_root . host
hash -r
umount --lazy /host

cd /ferrite
HOME=$(getent passwd "$user" | cut -d : -f 6)
export HOME
export PATH=$HOME/.cargo/bin:/opt/rust/bin:$PATH
# `|| exit` keeps this shell as process 1, which reaps the orphans of the tests.
setpriv --reuid "$user" --regid "$user" --init-groups bash -e -c "$script" || exit
