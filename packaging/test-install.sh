#!/usr/bin/env bash
# Installs Ferrite and its clients into empty directories, and runs a put and a get with each installation.
#
# Usage: packaging/test-install.sh [--dev] [archives] [git] [clients]
#   archives  the tarball and the Debian package
#   git       `cargo install --git` from a local clone of HEAD
#   clients   the wheel, the npm package, the jar, the C and C++ archive, and `pip install ./bindings/python`
#   --dev     use debug builds and reuse the target directory
set -euo pipefail
cd "$(dirname "$0")/.."
checkout=$PWD
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
unset "${!FERRITE_@}"

services=(build-cache cache-proxy thumbnails)
dev=
if [[ ${1:-} == --dev ]]; then
  dev=1
  shift
fi
(($#)) || set -- archives git clients

work=$(mktemp -d)
server=
trap '[[ -z $server ]] || kill "$server" || true; wait; rm -rf "$work"' EXIT
trap 'echo "FAILED: $BASH_COMMAND" >&2' ERR
set -o errtrace

# Arguments: a label, the directory of the binaries, the directory of the configurations.
check_installation() {
  local bin=$2 config=$3 output endpoints pd
  "$bin/ferrite" server --config "$config/ferrite.toml" --check-config
  "$bin/ferrite" agent --config "$config/agent.toml" --check-config
  for service in "${services[@]}"; do
    # systemd would create the state directories.
    sed -E "s|\"/var/[^\"]*\"|\"$work\"|" "$config/$service.toml" >"$work/service.toml"
    "$bin/ferrite-$service" serve --config "$work/service.toml" --check-config
  done
  exec {output}< <(exec "$bin/ferrite" playground --stores 1 --free-ports --json)
  server=$!
  read -r -t 60 -u "$output" endpoints
  [[ $endpoints =~ \"pd\":\"([^\"]+) ]]
  pd=${BASH_REMATCH[1]}
  "$bin/ferrite" ctl --pd-addr "$pd" put greeting hello
  [[ $("$bin/ferrite" ctl --pd-addr "$pd" get greeting) == hello ]]
  kill "$server"
  wait "$server"
  server=
  echo "passed: $1"
}

# Argument: the installation prefix.
check_files() {
  local file
  for file in doc/ferrite/docs/README.md ferrite/{alerts.yml,grafana.json,helm/monitoring/alerts.yml}; do
    [[ -s $1/share/$file ]]
  done
}

test_archives() {
  cargo xtask dist ${dev:+--dev}
  mkdir -p "$work/tar" "$work/deb/var/lib/dpkg"
  tar -xzf "$CARGO_TARGET_DIR"/dist/ferrite-[0-9]*.tar.gz --strip-components=1 -C "$work/tar"
  check_files "$work/tar"
  check_installation tarball "$work/tar/bin" "$work/tar/share/ferrite/config"

  # The empty root lacks the package's dependencies, so the host's are used.
  local dpkg=(dpkg --root="$work/deb" --log="$work/dpkg.log" --force-depends --force-script-chrootless)
  ((EUID == 0)) || dpkg=(env PATH="$PATH:/usr/sbin:/sbin" unshare --map-root-user "${dpkg[@]}")
  "${dpkg[@]}" --install "$CARGO_TARGET_DIR"/dist/*.deb
  grep -q '^ferrite:' "$work/deb/etc/passwd"
  check_files "$work/deb/usr"
  check_installation "Debian package" "$work/deb/usr/bin" "$work/deb/etc/ferrite"
  "${dpkg[@]}" --purge ferrite
}

test_git() {
  local clone=$work/clone packages=(ferrite-server "${services[@]/#/ferrite-}") flags=()
  git clone --quiet "$checkout" "$clone"
  if [[ $dev ]]; then
    # `cargo install` cannot select ferrite-features, so the clone depends on it to reuse the compiled dependencies.
    for package in "${packages[@]}"; do
      (cd "$clone" && cargo add --quiet --package "$package" --path xtask/features)
    done
    git -C "$clone" -c user.name=test -c user.email=test@example.com commit --quiet --all --message 'Unify features'
    flags=(--debug --config profile.dev.opt-level=0 --config profile.dev.incremental=false)
  fi
  (cd "$work" && cargo install --locked "${flags[@]}" --git "file://$clone" --root "$work/git" "${packages[@]}")
  check_installation "cargo install --git" "$work/git/bin" "$clone/packaging/config"
}

for part in "$@"; do
  case $part in
  archives) test_archives ;;
  git) test_git ;;
  clients) cargo xtask bindings package --pip ${dev:+--dev} ;;
  *)
    echo "unknown argument '$part': expected archives, git or clients" >&2
    exit 2
    ;;
  esac
done
