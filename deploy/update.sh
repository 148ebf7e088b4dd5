#!/usr/bin/env bash
# Runs the pods of kubernetes.yaml as plain processes, over IPv4 and over IPv6, and updates them. Over IPv4, one pod runs
# as on a kernel without IPv6. `pods.sh` lists the requirements.
#
#   deploy/update.sh
cd "$(dirname "$0")/.."
script=deploy/update.sh manifest=deploy/kubernetes.yaml ip_versions="4 6"
program=gateway options="--package gateway"
. deploy/pods.sh

pods=(gateway-0 gateway-1 gateway-2)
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

start_pod() {
    if [ "$1" = "$pod_without_ipv6" ]; then create_pod "$1" "LD_PRELOAD=$work/no-ipv6.so"; else create_pod "$1"; fi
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

for pod in "${pods[@]}"; do start_pod "$pod"; done
update_dns
wait_for_cluster 1
[ -z "$pod_without_ipv6" ] || said "$pod_without_ipv6" "address=0.0.0.0:8080" || fail "$pod_without_ipv6 has IPv6"
say "IPv$2: the pods have elected $leader in term $term."

# DNS has the former address of a pod until the pod is ready, as a cache would.
for pod in gateway-2 gateway-1 gateway-0; do
    [ "$pod" != "$leader" ] || ((++term))
    delete_pod "$pod" TERM
    start_pod "$pod"
    wait_for_cluster "$term"
    update_dns
done
say "After a rolling update to new addresses, $leader leads in term $term."

pod=$leader
delete_pod "$pod" KILL
wait_for_cluster $((term + 1))
say "After a crash of $pod, $leader leads in term $term."

rm -r "$work/$pod.volume"
start_pod "$pod"
wait_for_cluster "$term"
said "$pod" "node recovers its votes from the other voters" || fail "$pod has not noticed its empty volume"
update_dns
say "$pod has returned with an empty volume."

# Only the volumes remember the term.
for pod in "${!pid[@]}"; do delete_pod "$pod" KILL; done
for pod in "${pods[@]:1}"; do start_pod "$pod"; done
update_dns
wait_for_cluster $((term + 1))
say "After a power cut, two of three pods are ready at new addresses, and $leader leads in term $term."

start_pod "${pods[0]}"
update_dns
wait_for_cluster "$term"
say "The third pod has joined them."
