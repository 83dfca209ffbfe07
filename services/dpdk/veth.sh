#!/bin/sh
# Runs a command on a private network for the DPDK tests and benchmark. Requires root, iproute2 and ethtool.
#
#   services/dpdk/veth.sh COMMAND [ARGUMENT...]
#
#   the command's namespace           the namespace /run/netns/proxy
#   lan0    192.0.2.1/24     <---->   dpdk0   no address                 clients and servers
#   admin0  198.51.100.1/24  <---->   admin0  198.51.100.2/24            the admin port
#
# The namespaces, their devices and all their processes disappear when the command exits.
set -eu
[ $# -gt 0 ] || { echo "usage: $0 COMMAND [ARGUMENT...]" >&2; exit 2; }
if [ "$1" != --inside ] || [ $$ != 1 ]; then
    exec unshare --net --mount --pid --fork --kill-child --mount-proc sh "$0" --inside "$@"
fi
shift
PATH=$PATH:/usr/sbin:/sbin

# Namespace names, DPDK's runtime files and pinned XDP programs stay private.
mount -t tmpfs none /run
if grep -qw bpf /proc/filesystems; then mount -t bpf none /sys/fs/bpf; fi
# DPDK cannot find a real device, whatever its arguments are.
for bus in pci auxiliary vmbus; do
    if [ -d /sys/bus/$bus ]; then mount -t tmpfs none /sys/bus/$bus; fi
done

ip -batch - <<END
netns add proxy
link set lo up
link add lan0 type veth peer name dpdk0 netns proxy
link add admin0 type veth peer name admin0 netns proxy
address add 192.0.2.1/24 dev lan0
address add 198.51.100.1/24 dev admin0
link set lan0 up
link set admin0 up
END
ip -n proxy -batch - <<END
address add 198.51.100.2/24 dev admin0
link set admin0 up
link set dpdk0 up
END
# A veth otherwise passes frames that are larger than the MTU and have no checksum.
ethtool --offload lan0 tx off >/dev/null
# This setting belongs to the namespace. BBR's pacing would distort measurements.
nsenter --net=/run/netns/proxy sh -c 'echo reno >/proc/sys/net/ipv4/tcp_congestion_control'
echo reno >/proc/sys/net/ipv4/tcp_congestion_control

export FERRITE_PRIVATE_NETWORK=1
exec "$@"
