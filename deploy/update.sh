#!/usr/bin/env bash
# Runs the pods of kubernetes.yaml as plain processes, over IPv4 and over IPv6, and updates them. Each pod has the
# variables of the manifest, a network namespace, a volume, and a new address at each start. A hosts file replaces DNS.
# Over IPv4, one pod runs as on a kernel without IPv6.
#
#   deploy/update.sh
#
# Needs a C compiler, curl, `ip` (iproute2) and the right to create namespaces. Ends with 77 if the machine does not allow it.
cd "$(dirname "$0")/.."
. examples/common/programs.sh

skip() { echo "SKIPPED: $*" >&2; exit 77; }

if [ "${1-}" != --inside ]; then
    for tool in cc curl ip unshare; do command -v "$tool" >/dev/null || skip "there is no $tool"; done
    build_programs --package gateway
    # All processes and devices end with these namespaces.
    own=(--net --mount --pid --fork --kill-child)
    trial='mount -t tmpfs none /run && ip link add test type bridge && ip address add fd00::1/64 dev test'
    for as in "--user --map-root-user" ""; do
        if unshare $as "${own[@]}" sh -c "$trial" 2>/dev/null; then
            unshare $as "${own[@]}" deploy/update.sh --inside 4 && exec unshare $as "${own[@]}" deploy/update.sh --inside 6
            exit 1
        fi
    done
    skip "this machine allows no network namespaces with bridges and IPv6"
fi

. examples/common/cluster.sh
program=$PROGRAMS/gateway
manifest=deploy/kubernetes.yaml
pods=(gateway-0 gateway-1 gateway-2)
service=$(sed -n 's/^  serviceName: //p' "$manifest")
volume=$(sed -n '/^  volumeClaimTemplates:/,$s/^ *name: //p' "$manifest")
mount_path=$(grep -A 1 -e "- name: $volume\$" "$manifest" | sed -n 's/ *mountPath: //p')
declare -A address
if [ "$2" = 4 ]; then network=10.77.0. prefix=(/24); else network=fd77:: prefix=(/64 nodad); fi
last=1
pod_without_ipv6=
[ "$2" = 6 ] || pod_without_ipv6=gateway-1

# A kernel with `ipv6.disable=1` rejects the creation of such sockets. The setting `disable_ipv6` of a namespace does not.
cc -shared -fPIC -o "$work/no-ipv6.so" -x c - <<'C' || fail "cannot compile the replacement of socket()"
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

int socket(int domain, int type, int protocol) {
    if (domain != AF_INET6) return syscall(SYS_socket, domain, type, protocol);
    errno = EAFNOSUPPORT;
    return -1;
}
C

mount -t tmpfs none /run # where `ip netns` keeps its names
mkdir -p /run/secrets/gateway
od -An -N24 -w24 -tx1 /dev/urandom | tr -d ' ' >/run/secrets/gateway/cookie
touch "$work/hosts"
mount --bind "$work/hosts" /etc/hosts
ip link add switch type bridge
ip address add "${network}1${prefix[0]}" "${prefix[@]:1}" dev switch
ip link set switch up

# variables POD: prints the variables of a pod, as Kubernetes expands them.
variables() {
    local key value variable known
    local -A values
    while read -r key value; do
        case $key:$value in
            -:name:*) variable=${value#name: }; continue ;;
            value::*) value=${value//\"/} ;;
            fieldPath::metadata.name) value=$1 ;;
            fieldPath::metadata.namespace) value=prod ;;
            fieldPath::status.podIP) value=${address[$1]} ;;
            key::*) [ -n "$first_start" ] || continue; value=true ;;
            *) continue ;;
        esac
        for known in "${!values[@]}"; do value=${value//"\$($known)"/${values[$known]}}; done
        values[$variable]=$value
        echo "$variable=${value/#"$mount_path"/$work/$1.volume}"
    done < <(sed -n '/^ *env:/,/^ *ports:/p' "$manifest")
}

# Writes the records of the headless service.
update_dns() {
    local pod
    for pod in "${!address[@]}"; do echo "${address[$pod]} $pod.$service.prod.svc $service"; done >"$work/hosts"
}

create_pod() {
    local pod=$1 namespace=pod$((++last)) environment
    address[$pod]=$network$last
    ip netns add "$namespace"
    ip link add "$namespace" type veth peer name eth0 netns "$namespace"
    ip link set "$namespace" master switch up
    ip -n "$namespace" address add "${address[$pod]}${prefix[0]}" "${prefix[@]:1}" dev eth0
    ip -n "$namespace" link set eth0 up
    ip -n "$namespace" link set lo up
    mkdir -p "$work/$pod.volume"
    mapfile -t environment < <(variables "$pod")
    [ "$pod" != "$pod_without_ipv6" ] || environment+=("LD_PRELOAD=$work/no-ipv6.so")
    : >"$work/$pod.log"
    ip netns exec "$namespace" env -i "${environment[@]}" "$program" >"$work/$pod.log" 2>&1 &
    pid[$pod]=$!
    name[$pod]=$namespace
}

# delete_pod POD SIGNAL: afterwards, nothing responds at its address.
delete_pod() {
    if [ "$2" = KILL ]; then crash "$1"; else
        kill -TERM "${pid[$1]}"
        wait "${pid[$1]}" || fail "$1 ended with $?"
        unset "pid[$1]"
    fi
    ip link delete "${name[$1]}"
}

get() {
    local host=${address[$1]}
    [[ $host != *:* ]] || host=[$host]
    curl --silent --fail --noproxy '*' --globoff --max-time 5 "http://$host:8080$2" --output "$work/response"
}

# Whether all pods know the same leader, and its term is at least this one. Sets `leader` and `term`.
agree_on_leader() {
    local pod first=
    for pod in "${!pid[@]}"; do
        get "$pod" /leader && [ "${first:=$(<"$work/response")}" = "$(<"$work/response")" ] || return 1
    done
    [[ $first =~ @(gateway-[0-9]).*\.([0-9]+)\" ]] && ((BASH_REMATCH[2] >= $1)) || return 1
    leader=${BASH_REMATCH[1]} term=${BASH_REMATCH[2]}
}

# wait_for_cluster TERM
wait_for_cluster() {
    local pod
    for pod in "${!pid[@]}"; do within 60 "$pod is ready" get "$pod" /readyz; done
    within 60 "the pods agree on a leader of term $1 or later" agree_on_leader "$1"
    for pod in "${!pid[@]}"; do within 60 "$pod serves requests" get "$pod" /prices/tea; done
}

first_start=yes
for pod in "${pods[@]}"; do create_pod "$pod"; done
update_dns
wait_for_cluster 1
first_start=
[ -z "$pod_without_ipv6" ] || said "$pod_without_ipv6" "address=0.0.0.0:8080" || fail "$pod_without_ipv6 has IPv6"
say "IPv$2: the pods have elected $leader in term $term."

# DNS has the former address of a pod until the pod is ready, as a cache would.
for pod in gateway-2 gateway-1 gateway-0; do
    [ "$pod" != "$leader" ] || ((++term))
    delete_pod "$pod" TERM
    create_pod "$pod"
    wait_for_cluster "$term"
    update_dns
done
say "After a rolling update to new addresses, $leader leads in term $term."

pod=$leader
delete_pod "$pod" KILL
wait_for_cluster $((term + 1))
say "After a crash of $pod, $leader leads in term $term."

mv "$work/$pod.volume" "$work/unmounted"
create_pod "$pod"
within 60 "$pod rejects its empty volume" said "$pod" "is empty, so earlier votes may be lost"
! wait "${pid[$pod]}" || fail "$pod ended without an error"
unset "pid[$pod]"
rmdir "$work/$pod.volume"
mv "$work/unmounted" "$work/$pod.volume"
say "$pod does not start without its volume."

# Only the volumes remember the term.
for pod in "${!pid[@]}"; do delete_pod "$pod" KILL; done
for pod in "${pods[@]:1}"; do create_pod "$pod"; done
update_dns
wait_for_cluster $((term + 1))
say "After a power cut, two of three pods are ready at new addresses, and $leader leads in term $term."

create_pod "${pods[0]}"
update_dns
wait_for_cluster "$term"
say "The third pod has joined them."
