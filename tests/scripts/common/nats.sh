# Sourced after namespaces.sh, by the scripts that put NATs between private networks and the namespace `internet`.

# Skips the script unless the machine allows NATs.
require_nats() {
    local rules='table ip nat { chain out { type nat hook postrouting priority 100; masquerade fully-random; }; }'
    require nft nftables
    require_namespaces NATs "echo '$rules' | nft -f -"
}

# nat NAME PUBLIC-IP KIND: creates a private network of the hosts NAME-2 and NAME-3 behind a new NAT. An easy NAT uses the
# same port for all destinations, and a hard one a random port for each.
nat() {
    local name=$1 ip=$2 random=
    [ "$3" = easy ] || random=fully-random
    remove "$name"
    connect internet 203.0.113.254 "$name" "$ip"
    router "$name"
    ip netns exec "$name" nft -f - <<END
table ip nat {
    chain out { type nat hook postrouting priority 100; oifname "eth0" masquerade $random; }
}
END
    firewall "$name"
    for host in 2 3; do connect "$name" 192.168.1.1 "$name-$host" "192.168.1.$host"; done
}

# firewall NAME: drops connections from outside.
firewall() {
    ip netns exec "$1" nft -f - <<END
table inet firewall {
    chain input { type filter hook input priority 0; iifname "eth0" ct state new drop; }
    chain forward { type filter hook forward priority 0; iifname "eth0" ct state new drop; }
}
END
}

# remove NAME: removes a NAT and its network.
remove() {
    local namespace
    # The devices of a deleted namespace disappear only later.
    ip -n internet link delete "to-$1" 2>/dev/null || true
    for namespace in "$1" "$1-2" "$1-3"; do ip netns delete "$namespace" 2>/dev/null || true; done
}
