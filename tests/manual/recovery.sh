# shellcheck shell=bash disable=SC2154
# The hidden setup of the manual's pages about backups, standbys and recovery. See docs/internals/writing-docs.md.

# install_command NAME: makes the script on standard input a command. Unlike a function, it also works through `ssh`, and gets
# the signals that are sent to `$!`.
install_command() {
  { echo '#!/usr/bin/env bash'; cat; } | save "bin/$1"
  chmod +x "bin/$1"
  PATH=$PWD/bin:$PATH
}

# On API V2, adds the keyspace flags that the pages tell the reader to add.
use_default_keyspace() {
  [[ $API == v2 ]] || return 0
  install_command ferrite <<EOF
[[ \$2 == data ]] && verb=\$3 || verb=\$2
case \$verb in
  migrate) set -- "\$@" --from-keyspace DEFAULT --keyspace DEFAULT ;;
  get | put | del | scan | apply | import | export | flashback | restore) set -- "\$@" --keyspace DEFAULT ;;
esac
exec '$(command -v ferrite)' "\$@"
EOF
}

# Leaves the variable and the key of docs/operate/back-up.md.
prepare_backups() {
  export BACKUPS=/mnt/backups
  (umask 077; openssl rand -hex 32 >backup.key)
}

start_log_backup() {
  ferrite ctl backup follow --to "$BACKUPS" --encryption-key-file backup.key --interval 1s &>log-backup.log &
  retry grep 'can be restored' log-backup.log
}

# Prints the cluster's time, which lies after all earlier commits and before all later ones.
cluster_time() {
  sleep 0.2
  ferrite ctl debug tso | awk '$1 == "time" { print $2 }'
  sleep 0.2
}

# Starts a source with two keys at old-pd (node 1), and an empty target at new-pd (node 4).
start_source_and_target() {
  printf '127.0.0.1 old-pd\n127.0.0.4 new-pd\n' >>/etc/hosts
  start_node 1
  start_node 4
  use_default_keyspace
  ferrite ctl apply put orders/1 paid put orders/2 shipped
}

# Deploys a cluster with two keys on db-1, from the directory `east`, and adds the empty machine db-4.
deploy_east() {
  # shellcheck source=/dev/null
  source tests/manual/machines.sh
  add_machine 1
  add_machine 4
  use_default_keyspace
  mkdir -p /mnt/backups
  ferrite bundle create db-1 --dir east --api-version "$API" --backup-to /mnt/backups
  ssh db-1 ferrite bundle install <east/db-1.bundle
  retry ferrite ctl apply put orders/1 paid put orders/2 shipped --profile east/admin.profile
}

# Leaves the clusters of standby.md, with a standby that has caught up.
deploy_east_and_west() {
  deploy_east
  ferrite bundle create db-4 --dir west --standby-of east
  ssh db-4 ferrite bundle install <west/db-4.bundle
  ssh db-1 ferrite bundle install <east/db-1.bundle
  export FERRITE_PROFILE=west/admin.profile
  retry ferrite ctl standby start primary
  retry ferrite ctl standby compare --from-profile east/admin.profile
}

# Creates the schedule of schedule-backups.md, and waits until its log runs.
create_schedule() {
  ferrite ctl backup schedule create nightly --to backups --every 24h --continuous --keep 14d "$@"
  retry prints ' log ' ferrite ctl backup list "$@"
}

# Starts the cluster of deploy.md with a keyspace, a grant and a key, and waits until every store has that key.
deploy_shop() {
  # shellcheck source=/dev/null
  source tests/manual/machines.sh
  # shellcheck disable=SC2016 # the installed script expands it
  install_command sudo <<<'exec "${@:3}"'
  deploy "$@"
  ferrite ctl keyspace create shop
  retry ferrite ctl grants add shop-app write --keyspace shop
  retry ferrite ctl --keyspace shop put --txn orders/1 paid
  retry ferrite ctl region --compare
}

# store_ids PATTERN: prints the ids of the stores whose address matches, separated by commas.
store_ids() {
  ferrite ctl store | awk -v hosts="$1" '$3 ~ hosts { print $1 }' | paste -sd,
}

# crash HOST...
crash() {
  local host
  for host; do kill -KILL "$(<"$machines/$host/pid")"; done
  for host; do ssh "$host" systemctl stop ferrite; done
}

# snapshot_disk HOST DIR: copies the data of a running node, as of one moment. Like a snapshot of its volume, the copy does not show
# that it is one.
snapshot_disk() {
  local pid
  pid=$(<"$machines/$1/pid")
  kill -STOP "$pid"
  while grep --quiet --no-messages '^State:.[RSD]' "/proc/$pid"/task/*/status; do sleep 0.01; done
  cp -a "$machines/$1/data" "$2"
  kill -CONT "$pid"
  rm -f "$2"/*/FINGERPRINT
}

# lose_disk HOST...
lose_disk() {
  local host
  crash "$@"
  for host; do find "$machines/$host/data" -mindepth 1 -delete; done
}
