# shellcheck shell=bash
# shellcheck disable=SC2029,SC2032,SC2033 # ssh is a local function here
# Simulates the machines of docs/operate/deploy.md, so that CI can run the operator's pages as they are written.
#
# A page sources this file in a hidden block. Each machine has its own network namespace, /etc/ferrite and /var/lib/ferrite.
# `ssh`, `scp`, `systemctl` and `journalctl` are stand-ins, so the pages test neither the systemd unit nor the owners of files.
# Under `cargo xtask deploy --systemd`, containers.sh replaces them with the real ones.
(($$ == 1)) || { echo "this script changes the network; run it with cargo xtask test --docs" >&2; return 2; }

machines=$HOME/machines
# Without a fixed MAC address, a bridge can change it whenever a machine is added.
ip link add machines address 02:00:00:00:00:09 type bridge
ip address add 10.0.0.9/24 dev machines
ip link set machines up

# add_machine N: creates db-N, with the address 10.0.0.N.
add_machine() {
  local root=$machines/db-$1
  mkdir -p "$root"
  echo "10.0.0.$1 db-$1" >>/etc/hosts
  unshare --net --mount sh -c "echo \$\$ >'$root/init'; exec sleep infinity" &
  retry test -s "$root/init"
  ip link add "db-$1" type veth peer name eth0 netns "$(<"$root/init")"
  ip link set "db-$1" master machines up
  nsenter --target "$(<"$root/init")" --net sh -c "ip link set lo up && ip address add 10.0.0.$1/24 dev eth0 && ip link set eth0 up"
  set_up "db-$1"
}

# set_up HOST: gives a machine the package's directories, and the programs that `ferrite bundle install` runs.
set_up() {
  local root=$machines/$1
  mkdir -p "$root/etc/ferrite" "$root/data" "$root/bin"
  printf '#!/bin/bash\n%s\non_machine\nsystemctl "$@"\n' "$(declare -f on_machine)" >"$root/bin/systemctl"
  printf '#!/bin/sh\necho 0\n' >"$root/bin/id"
  chmod +x "$root"/bin/*
  ssh "$1" "mount --bind etc/ferrite /etc/ferrite && mount --bind data /var/lib/ferrite"
}

# replace_machine HOST: cuts its power, and puts a new machine in its place.
replace_machine() {
  kill -KILL "$(<"$machines/$1/pid")" "$(<"$machines/$1/agent")"
  ssh "$1" "systemctl stop ferrite && rm agent && find etc/ferrite data -mindepth 1 -delete"
}

# deploy_bundles [FLAG...]: leaves the cluster, files and variables of deploy.md, up to "Check the cluster".
deploy_bundles() {
  local n
  ferrite bundle create db-1 db-2 db-3 "$@"
  for n in 1 2 3; do
    add_machine $n
    ssh db-$n ferrite bundle install <db-$n.bundle
  done
  await_cluster
}

# deploy [SED_SCRIPT]: like deploy_bundles, but follows deploy-by-hand.md, so there are no entry ports and no agents.
# The script edits the configuration, which is taken from that page.
deploy() {
  local n
  ferrite ctl security certificates db-1 db-2 db-3 --client admin,prometheus
  (umask 077; openssl rand -hex 32 >master.key)
  eval "$(grep '> admin.profile' docs/operate/deploy-by-hand.md)"
  # shellcheck disable=SC2094 # the argument names a block of the page
  block_of deploy-by-hand.md ferrite.toml >ferrite.toml
  for n in 1 2 3; do
    add_machine $n
    scp certificates/ca.pem certificates/db-$n.{pem,key} master.key db-$n:/etc/ferrite/
    sed -e "s/HOST/db-$n/" -e "${1:-}" ferrite.toml >"$machines/db-$n/etc/ferrite/ferrite.toml"
    ssh db-$n systemctl start --no-block ferrite
  done
  await_cluster
}

await_cluster() {
  local n
  export FERRITE_PROFILE=$PWD/admin.profile
  for n in 1 2 3; do ssh db-$n systemctl start ferrite; done
  retry ferrite ctl placement rule check --strict
}

# block_of PAGE FILE: prints the code block that a page saves as FILE.
block_of() {
  sed "1,/ file=$2/d; /^\`\`\`/,\$d" "docs/operate/$1"
}

# edit_config SED_SCRIPT: edits the configuration of every machine, where a page tells the reader to.
edit_config() {
  sed --in-place "$1" "$machines"/*/etc/ferrite/ferrite.toml
}

ssh() {
  local root=$machines/${1#root@}
  nsenter --target "$(<"$root/init")" --net --mount env --ignore-environment --chdir="$root" PATH="$root/bin:$PATH" HOME="$root" \
    bash -c "$(declare -f on_machine); on_machine; ${*:2}"
}

scp() {
  local target=${*: -1}
  target=${target#root@}
  cp "${@:1:$#-1}" "$machines/${target/:/}"
}

# Defines the commands that `ssh` can run besides real programs.
# shellcheck disable=SC2317
on_machine() {
  chown() { ls "${@: -1}" >/dev/null; }
  journalctl() { cat ~/journal; }
  is_running() { [[ -s ~/supervisor ]] && kill -0 "$(<~/supervisor)" 2>/dev/null; }
  # systemd restarts a node after any exit. That would hide a crash here, so this restarts only a node that has noticed a
  # rollback of its disk, or that has not reached PD during its start.
  supervise() {
    while true; do
      ferrite server --config /etc/ferrite/ferrite.toml &
      echo $! >~/pid.new && mv ~/pid.new ~/pid
      wait $!
      [[ $? == 2 && $(grep '^ferrite: ' ~/journal | tail -n 1) =~ 'start it again'|'no placement driver responds' ]] || return
    done
  }
  is_ready() {
    local name=${HOME##*/}
    curl --silent --fail --max-time 5 --output /dev/null --cacert /etc/ferrite/ca.pem \
      --cert "/etc/ferrite/$name.pem" --key "/etc/ferrite/$name.key" "https://$name:20180/ready"
  }
  agent_unit() {
    if [[ $1 =~ restart|stop|disable && -s ~/agent ]]; then
      kill "$(<~/agent)"
      rm ~/agent
    fi
    [[ -s ~/agent || $1 =~ stop|disable ]] || { ferrite agent --config /etc/ferrite/agent.toml &>>~/agent-journal & echo $! >~/agent; }
  }
  systemctl() {
    [[ $1 != reset-failed && ($1 != enable || $* == *--now*) ]] || return 0
    [[ $1 != try-restart || -s ~/agent ]] || return 0
    [[ $* != *ferrite-agent ]] || { agent_unit "$1"; return; }
    case $1 in
      show) if is_running; then echo running; else echo dead; fi ;;
      start | enable)
        is_running || { rm -f ~/pid; supervise &>>~/journal & echo $! >~/supervisor; }
        until [[ -s ~/pid ]]; do sleep 0.01; done
        until [[ $* == *--no-block* ]] || is_ready; do
          is_running || { journalctl; return 1; }
          sleep 0.2
        done
        ;;
      stop | disable)
        local signalled=
        while is_running; do
          [[ $signalled == "$(<~/pid)" ]] || { signalled=$(<~/pid); kill "$signalled" 2>/dev/null; }
          sleep 0.1
        done
        ;;
      restart) systemctl stop && systemctl start "${@:2}" ;;
      reload | kill) kill -HUP "$(<~/pid)" ;;
      *) echo "systemctl $1 is not simulated" >&2; return 1 ;;
    esac
  }
}

# shellcheck source=/dev/null
[[ -z ${DEBIAN_IMAGE:-} ]] || source tests/manual/containers.sh
