# shellcheck shell=bash
# The hidden setup with which CI runs the pages of this directory; see docs/internals/writing-docs.md.

# Gives a page what a reader has after connect.md: database.py, and either a local V1 cluster or a grant on a secure V2 cluster.
start_application() {
  save_files docs/build/connect.md
  if [[ $API == v1 ]]; then
    start_node --entry-addr 127.0.0.1:2370
    return
  fi
  start_secure_node
  ferrite ctl security certificates --client shop-app
  ferrite ctl keyspace create shop
  retry ferrite ctl grants add shop-app write --keyspace shop
  use_certificate shop-app
  export APP_KEYSPACE=shop APP_ENTRY_ADDR=db-1:2370
  # The pages tell the reader to add this flag.
  # shellcheck disable=SC2317,SC2329
  ferrite() { command ferrite "$1" --keyspace shop "${@:2}"; }
}

# save_files PAGE...: saves the blocks of other pages that name a file.
save_files() {
  awk '/^```/ { file = sub(/.* file=/, "") ? $0 : ""; next } file { print >file }' "$@"
}

# Starts one node with the API version, TLS and roles of docs/operate/deploy.md.
start_secure_node() {
  hosts db-1 db-2 db-3
  ferrite ctl security certificates db-1 --client admin
  save secure.toml <<'EOF'
[server]
api-version = "v2"
addr = "10.0.1.1:20160"
advertise-addr = "db-1:20160"
entry-addr = "10.0.1.1:2370"

[pd]
addr = "10.0.1.1:2379"
advertise-addr = "db-1:2379"

[security]
ca-path = "certificates/ca.pem"
cert-path = "certificates/db-1.pem"
key-path = "certificates/db-1.key"
peer-allowed-cn = ["db-1"]
admin-allowed-cn = ["admin"]
EOF
  ferrite server --config secure.toml &>secure.log &
  export FERRITE_PD_ADDR=db-1:2379 FERRITE_CA_PATH=$PWD/certificates/ca.pem
  use_certificate admin
  retry ferrite ctl scan --keyspace DEFAULT
}

use_certificate() {
  export FERRITE_CERT_PATH=$PWD/certificates/$1.pem FERRITE_KEY_PATH=$PWD/certificates/$1.key
}

become_admin() {
  if [[ $API == v2 ]]; then use_certificate admin; fi
}
