# shellcheck shell=bash disable=SC2154
# Sets up the namespaces of a page. Names that start with _ belong to the runner, so that a page cannot overwrite them by accident.
set -e
(($$ == 1)) || { echo "this script changes mounts; run it with cargo xtask test --docs" >&2; exit 2; }
_dir=$PWD
_files=/dev/shm/files
ip link set lo up

# Covers a directory with a private one that links to its entries, except those of an installed Ferrite. An overlay would be
# shorter, but a user namespace cannot put one over a directory that contains mounts, as /etc does in a container.
_make_private() {
  local original=/dev/shm/host$1 private=$_files$1 entry links=() others=()
  mkdir -p "$original" "$private"
  mount --rbind "$1" "$original"
  # Other programs delete entries of /tmp at any time, which would make `find` fail.
  for entry in "$original"/*; do
    [[ $entry != "$original"/ferrite* || ${_needed[$entry]} ]] || continue
    if [[ -L $entry ]]; then links+=("$entry"); else others+=("$entry"); fi
  done
  ((${#links[@]} == 0)) || cp -P -t "$private" "${links[@]}" || true
  ((${#others[@]} == 0)) || printf '%s\0' "${others[@]}" | xargs --null ln -s -t "$private"
  mount --bind "$private" "$1"
}

# The checkout and the build may themselves be in a directory such as /tmp/ferrite.
declare -A _needed
for _path in "$_dir" "$(realpath home/docs)" "$(realpath -m home/target/debug)"; do
  while [[ $_path ]]; do
    _needed["/dev/shm/host$_path"]=yes
    _path=${_path%/*}
  done
done

# A page that is run by root must not install anything on the machine.
mount --bind "$_dir" "$_dir"
# Without its cache, Go would compile the standard library for each page.
if [[ $GOCACHE ]]; then mount --bind "$GOCACHE" "$GOCACHE"; fi
mount -o remount,bind,ro /
systemctl() { echo "a page cannot use systemd; mark the block no-run" >&2; return 1; }

# A page's files are in memory. Beside a build, a disk can take seconds to sync, which causes elections and timeouts. The size is
# only a limit, and gives the servers the same free space on every machine.
mount -t tmpfs -o size=16G tmpfs /dev/shm
shopt -s dotglob nullglob
for _path in /etc /mnt /srv /tmp /var/backups /var/cache /var/lib /var/log /var/tmp; do
  if [[ -d $_path ]]; then _make_private "$_path"; fi
done
shopt -u dotglob nullglob
mkdir -p /etc/ferrite /var/lib/ferrite
rm -f "$_files/etc/hosts"
echo "127.0.0.1 localhost $HOSTNAME" >"$_files/etc/hosts"
cp -a "$HOME" "$_files/home"
mount --bind "$_files/home" "$HOME"

# Saves the files of a page that fails, or that is about to be killed. Its servers may still be deleting some.
_save_files() { cp -a "$_files" "$_dir" 2>/dev/null || true; }
trap '(($? == 0)) || _save_files' EXIT
({ sleep $((_timeout - SECONDS - 15)); _save_files; } &)

if [[ $API != v1 ]]; then
  export FERRITE_CONFIG=$_dir/api.toml
  printf '[server]\napi-version = "%s"\n' "$API" >"$FERRITE_CONFIG"
fi
cd "$HOME"
