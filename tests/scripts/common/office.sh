# Sourced by the scripts for tunnels: an office whose firewall drops UDP, and a cloud with nginx as TLS ingress.
#
#   laptop ─────── office ═══ emulated path ═══ cloud
#   192.168.1.2    192.168.1.1                  203.0.113.1, ingress.example
#
# All functions but `require_office` need cluster.sh.

. tests/scripts/common/namespaces.sh

ingress=wss://ingress.example

require_office() {
    require nft nftables
    require nginx nginx
    require openssl openssl
    require python3 python3
    require_namespaces "firewalls and TUN devices" "nft add table inet test && ip tuntap add test mode tun"
}

# daemon WORD COMMAND..: starts a process that `crash WORD` ends.
daemon() {
    "${@:2}" >>"$work/$1.log" 2>&1 &
    pid[$1]=$!
}

# is_listening HOST PORT
is_listening() { [ -n "$(ip netns exec "$1" ss --no-header --listening --tcp --numeric "sport = $2")" ]; }

has_device() { ip link show "$1" &>/dev/null; }

# Creates the three namespaces. They resolve only the names in $work/hosts.
create_office() {
    local site
    unset {http,https,all,no}_proxy {HTTP,HTTPS,ALL,NO}_PROXY SSL_CERT_DIR
    printf '127.0.0.1 localhost\n203.0.113.1 ingress.example\n' >"$work/hosts"
    echo "hosts: files" >"$work/nsswitch.conf"
    mount --bind "$work/hosts" /etc/hosts
    mount --bind "$work/nsswitch.conf" /etc/nsswitch.conf
    for site in office cloud; do
        ip netns add $site
        ip -n $site link set lo up
        router $site
    done
    ip -n cloud address add 203.0.113.1/32 dev lo
    connect office 192.168.1.1 laptop 192.168.1.2
}

# start_path MBIT RTT_MS LOSS_PERCENT: connects the office to the cloud, until `crash path`.
start_path() {
    daemon path benches/emulated_path.py "$@"
    within 20 "the path has its devices" has_device far
    ip link set near netns office
    ip link set far netns cloud
    ip -n office link set near txqueuelen 5000 up
    ip -n cloud link set far txqueuelen 5000 up
    ip -n office route add default dev near
    ip -n cloud route add 192.168.1.0/24 dev far
}

# block PROTOCOL: lets the office drop all packets of `udp` or `tcp` between its hosts and the cloud.
block() {
    ip netns exec office nft -f - <<END
table inet block_$1 {
    chain forward { type filter hook forward priority 0; meta l4proto $1 drop; }
}
END
}

# allow PROTOCOL: reverts `block`.
allow() { ip netns exec office nft delete table inet "block_$1"; }

# certificate NAME OPTION..: creates $work/NAME.pem and its key. Without options, it is an authority.
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj "/CN=$1" \
        -keyout "$work/$1.key" -out "$work/$1.pem" "${@:2}" 2>"$work/openssl.log" || fail "$(<"$work/openssl.log")"
}

# start_ingress ADDRESS..: starts nginx, which passes $ingress/tunnel to these tunnel servers in turn. Later processes
# trust its certificate.
start_ingress() {
    certificate authority
    certificate ingress -CA "$work/authority.pem" -CAkey "$work/authority.key" \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:ingress.example
    export SSL_CERT_FILE=$work/authority.pem
    cat >"$work/nginx.conf" <<END
daemon off;
master_process off;
user root root;
pid nginx.pid;
events {}
http {
    access_log off;
    $(printf '%s_temp_path nginx; ' client_body fastcgi proxy scgi uwsgi)
    upstream servers { $(printf 'server %s max_fails=0; ' "$@")}
    server {
        listen 203.0.113.1:443 ssl;
        ssl_certificate ingress.pem;
        ssl_certificate_key ingress.key;
        location = /tunnel {
            proxy_pass http://servers;
            proxy_http_version 1.1;
            proxy_set_header Upgrade \$http_upgrade;
            proxy_set_header Connection upgrade;
        }
        location = /moved { return 302 /tunnel; }
        location / { return 404; }
    }
}
END
    daemon ingress ip netns exec cloud nginx -e stderr -p "$work" -c nginx.conf
    within 20 "nginx listens" is_listening cloud 443
}
