#!/usr/bin/env bash
# Tunnels compared with UDP, with real processes in network namespaces.
#
#   benches/tunnel.sh [PART]..
#
#   cpu        CPU time of calls through ws://, on loopback with an MTU of 1500
#   download   a download with small calls beside it, through nginx and an emulated path
#
# `PROGRAM` is the path of `tunnel.rs`, if it is already built. Needs iproute2, nftables, nginx, OpenSSL 3, Python, and
# root or user namespaces.
cd "$(dirname "$0")/.."
. tests/scripts/common/office.sh

if [ "${1-}" != --inside ]; then
    require_office
    if [ -z "${PROGRAM-}" ]; then
        built=$(cargo bench --locked --bench tunnel --no-run --message-format json-render-diagnostics) || exit
        PROGRAM=$(sed -n 's|.*"executable":"\([^"]*/tunnel-[0-9a-f]*\)".*|\1|p' <<<"$built")
        export PROGRAM
    fi
    isolate benches/tunnel.sh --inside "$@"
fi
shift

. tests/scripts/common/cluster.sh
node_command=("$PROGRAM")
identity=("$work/cookie")

start_members() {
    start server ip netns exec cloud -- server
    start member ip netns exec cloud -- member
}

part_cpu() {
    start_members
    ip netns exec cloud timeout 200 "$PROGRAM" "${identity[@]}" cpu
    crash member server
}

# download MBIT RTT_MS LOSS_PERCENT TRANSPORT: prints a row. The transport is `udp`, the congestion control of a
# tunnel, or `tcp` for a plain stream with CUBIC.
download() {
    local transport=$4 measure=(ip netns exec laptop timeout 100 "$PROGRAM" "${identity[@]}" download)
    start_path "$1" "$2" "$3"
    start_members
    printf '| %s Mbit/s, %s ms, %s %% loss | %s ' "$@"
    if [ "$transport" = udp ]; then
        "${measure[@]}"
    elif [ "$transport" = tcp ]; then
        ip -n cloud route change 192.168.1.0/24 dev far congctl cubic
        ip netns exec cloud timeout 30 "$PROGRAM" "${identity[@]}" tcp-server &
        within 20 "the TCP server listens" is_listening cloud 4372
        ip netns exec laptop timeout 100 "$PROGRAM" "${identity[@]}" tcp
        wait $! || true
    elif ip -n cloud route change 192.168.1.0/24 dev far congctl "$transport" 2>/dev/null; then
        ip -n laptop route change default via 192.168.1.1 congctl "$transport"
        block udp
        "${measure[@]}" "$ingress/tunnel"
        allow udp
    else
        echo "| not available in this kernel | | | |"
    fi
    crash member server path
}

part_download() {
    echo "| path | transport | Mbit/s | median call | longest call | suspicions |"
    echo "|---|---|---:|---:|---:|---:|"
    download 20 40 0 udp
    download 20 40 0 cubic
    download 20 150 0 cubic
    download 100 40 0 cubic
    download 1 40 0 tcp
    download 1 40 0 udp
    download 1 40 0 cubic
    download 20 40 1 udp
    download 20 40 1 cubic
    download 20 40 1 bbr
}

create_office
ip -n cloud link set lo mtu 1500
# Each row starts without the results of earlier connections.
ip netns exec cloud sh -c 'echo 1 >/proc/sys/net/ipv4/tcp_no_metrics_save'
start_ingress 203.0.113.1:4370
for part in ${*:-cpu download}; do
    "part_$part"
    echo
done
