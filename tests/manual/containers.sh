# shellcheck shell=bash
# shellcheck disable=SC2029,SC2154 # machines.sh defines the variables, and ssh is a local function here
# Turns the machines of machines.sh into containers that boot Debian with systemd, and have Ferrite's package installed.
#
# $DEBIAN_IMAGE has the system in `root`, and the package as `ferrite.deb`. Each container's changes stay in memory.
(($$ == 1)) || { echo "this script changes mounts; run it with cargo xtask deploy --systemd" >&2; return 2; }

mount --types tmpfs tmpfs /run
# In this cgroup namespace, the root is the cgroup that the test was started in.
mount --types tmpfs tmpfs /sys/fs/cgroup
mount --types cgroup2 cgroup2 /sys/fs/cgroup
cgroups=/sys/fs/cgroup/ferrite-deploy
mkdir /dev/shm/shared

set_up() {
  local disk n
  disk=$(mktemp --directory /dev/shm/disk.XXXXXX)
  mkdir "$disk"/{system,changes,work}
  mount --types overlay overlay --options "lowerdir=$DEBIAN_IMAGE/root,upperdir=$disk/changes,workdir=$disk/work" "$disk/system"
  echo "$1" >"$disk/system/etc/hostname"
  for n in 1 2 3 4; do echo "10.0.0.$n db-$n"; done >>"$disk/system/etc/hosts"
  run_container "$1" "$disk/system" &>>"$machines/$1/console" &
  echo $! >"$machines/$1/power"
  await_boot "$1"
  ssh "$1" dpkg --install /opt/ferrite.deb
}

# run_container HOST ROOT: runs until the container powers off. The exit code 133 asks for a reboot.
run_container() {
  local status=133
  while ((status == 133)); do
    status=0
    remove_cgroups "$cgroups/$1"
    mkdir -p "$cgroups/$1"
    (
      echo $BASHPID >"$cgroups/$1/cgroup.procs"
      exec systemd-nspawn --boot --directory="$2" --machine="$1" --register=no --keep-unit --console=read-only \
        --link-journal=no --resolv-conf=off --timezone=off --bind-ro="$DEBIAN_IMAGE/ferrite.deb:/opt/ferrite.deb" \
        --bind=/dev/shm/shared:/mnt --network-namespace-path="/proc/$(<"$machines/$1/init")/ns/net"
    ) || status=$?
  done
}

remove_cgroups() {
  [[ ! -d $1 ]] || find "$1" -depth -type d -delete
}

# init_of HOST: prints the process id of its systemd.
init_of() {
  grep --max-count=1 . "$cgroups/$1/payload/init.scope/cgroup.procs"
}

await_boot() {
  retry ssh "$1" systemctl is-active basic.target || { cat "$machines/$1/console"; return 1; }
}

ssh() {
  local init
  init=$(init_of "${1#root@}") || return
  nsenter --target "$init" --mount --uts --ipc --net --pid --root --wd \
    /usr/bin/env --ignore-environment PATH=/usr/sbin:/usr/bin HOME=/root bash -c "${*:2}"
}

cut_power() {
  kill -KILL "$(init_of "$1")"
  wait "$(<"$machines/$1/power")"
}

replace_machine() {
  cut_power "$1"
  set_up "$1"
}

# reboot_machines HOST...
reboot_machines() {
  local host init inits=()
  for host; do
    inits+=("$(init_of "$host")")
    ssh "$host" systemctl start --no-block --job-mode=replace-irreversibly reboot.target
  done
  for init in "${inits[@]}"; do retry test ! -e "/proc/$init"; done
  for host; do await_boot "$host"; done
}

# Unlike mounts and processes, cgroups outlive the test's namespaces.
remove_machines() {
  local root
  for root in "$machines"/*; do
    ssh "${root##*/}" journalctl --no-pager >"$root/journal" || true
    cut_power "${root##*/}" || true
  done
  remove_cgroups "$cgroups"
}
trap '_failed=$?; remove_machines || true; ((_failed == 0)) || _save_files' EXIT
