# Sourced by the scripts that build networks from Linux network namespaces.

PATH=$PATH:/usr/sbin

skip() { echo "SKIPPED: $*" >&2; exit 77; }

# require PROGRAM PACKAGE: skips the script if a program is missing.
require() { command -v "$1" >/dev/null || skip "there is no $1: install $2"; }

# require_namespaces FEATURE COMMAND: skips the script unless the shell command succeeds in a new network namespace.
# Selects the options for `isolate`.
require_namespaces() {
    local as probe='mount -t tmpfs none /run && ip netns add test && ip netns exec test sh -c "$0"'
    require ip iproute2
    require unshare util-linux
    for as in "--user --map-root-user" ""; do
        isolation=($as --net --mount --pid --fork --kill-child)
        if unshare "${isolation[@]}" sh -c "$probe" "$2" 2>/dev/null; then return; fi
    done
    skip "this machine does not allow network namespaces with $1, neither to users nor to $(id -un)"
}

# isolate COMMAND..: replaces the script by a command in new namespaces. All processes and devices disappear with them.
# `ip netns` keeps its names in /run.
isolate() { exec unshare "${isolation[@]}" sh -c 'mount -t tmpfs none /run && exec "$@"' sh "$@"; }

has_ipv6() { [ -e /proc/sys/net/ipv6 ]; }

# connect ROUTER GATEWAY HOST IP: connects a host to a router. With a route for each address, no bridge is necessary.
connect() {
    local router=$1 gateway=$2 host=$3 ip=$4 bits=32 nodad=
    if [[ $ip == *:* ]]; then bits=128 nodad=nodad; fi # without a search for duplicates, the address is usable at once
    if ! ip netns exec "$host" true 2>/dev/null; then
        ip netns add "$host"
        ip -n "$host" link set lo up
        ip link add "to-$host" netns "$router" type veth peer name eth0 netns "$host"
        ip -n "$router" link set "to-$host" up
        ip -n "$host" link set eth0 up
    fi
    ip -n "$router" address replace "$gateway/$bits" dev "to-$host" $nodad
    ip -n "$router" route replace "$ip/$bits" dev "to-$host"
    ip -n "$host" address replace "$ip/$bits" dev eth0 $nodad
    ip -n "$host" route replace "$gateway/$bits" dev eth0
    ip -n "$host" route replace default via "$gateway" src "$ip"
}

# router NAME: lets a namespace forward packets.
router() {
    ip netns exec "$1" sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
    ! has_ipv6 || ip netns exec "$1" sh -c 'echo 1 >/proc/sys/net/ipv6/conf/all/forwarding'
}
