#!/usr/bin/env bash
# Runs the pods of kubernetes.yaml as plain processes, and does the tasks of the README. `../pods.sh` lists the requirements.
#
#   deploy/replicated/update.sh
cd "$(dirname "$0")/../.."
script=deploy/replicated/update.sh manifest=deploy/replicated/kubernetes.yaml ip_versions=4
program=replicated-auction options="--bin replicated-auction --features replicated-auction"
. deploy/pods.sh

pods=(auction-0 auction-1 auction-2)
auctions=0

ask() { get "$1" "$2" --header "Host: localhost" "${@:3}"; }

# Waits for the readiness probe.
wait_for() {
    local pod
    for pod; do within 60 "$pod is ready" get "$pod" /readyz; done
}

# check WHAT: checks that all auctions are there, and opens one more.
check() {
    local pod id
    for pod in "${!pid[@]}"; do
        within 60 "$pod lists the auctions" ask "$pod" /auctions
        [ "$(grep -o Teapot "$work/response" | wc -l)" = "$auctions" ] || fail "$pod lacks an auction after $1"
    done
    ((++auctions))
    id=$(printf '00000000-0000-4000-8000-%012d' "$auctions")
    within 60 "$pod opens an auction" ask "$pod" "/auctions/$id" --request PUT --json '{"title":"Teapot","seconds":3600,"details":0}'
    say "All auctions have survived $1."
}

# update [VARIABLE=VALUE]..: DNS has the former address of a pod until the pod is ready, as a cache would.
update() {
    local pod
    for pod in auction-2 auction-1 auction-0; do
        delete_pod "$pod" TERM
        create_pod "$pod" "$@"
        wait_for "$pod"
        update_dns
    done
}

first_start=yes
for pod in "${pods[@]}"; do create_pod "$pod"; done
update_dns
wait_for "${pods[@]}"
first_start=
check "the first start"

update
check "a rolling update to new addresses"

for pod in "${pods[@]}"; do
    delete_pod "$pod" KILL
    rm -r "$work/$pod.volume"
    create_pod "$pod"
    update_dns
    wait_for "$pod"
done
check "the replacement of each volume"

for pod in "${pods[@]}"; do
    delete_pod "$pod" KILL
    mv "$work/$pod.volume" "$work/$pod.unmounted"
done
for pod in "${pods[@]}"; do create_pod "$pod"; done
update_dns
within 60 "the pods wait for their volumes" said auction-0 "mount the volumes"
for pod in "${pods[@]}"; do
    delete_pod "$pod" KILL
    rm -r "$work/$pod.volume"
    mv "$work/$pod.unmounted" "$work/$pod.volume"
done
for pod in "${pods[@]}"; do create_pod "$pod"; done
update_dns
wait_for "${pods[@]}"
check "a power cut and a start without the volumes"

"$program" salvage "$work/auction-1.volume/auctions.db" "$work/backup.db" >/dev/null || fail "the backup has failed"
for pod in "${pods[@]}"; do
    delete_pod "$pod" KILL
    rm -r "$work/$pod.volume"
done
install -D "$work/backup.db" "$work/auction-0.volume/auctions.db"
for pod in "${pods[@]}"; do create_pod "$pod"; done
update_dns
wait_for "${pods[@]}"
check "the restore of a backup"

five=$(variables auction-0 | grep ^DISTRIBUTE_VOTERS=)$(printf ",auction@auction-%d.$service.prod.svc" 3 4)
create_pod auction-3 "$five"
create_pod auction-4 "$five"
update_dns
wait_for auction-3 auction-4
update "$five"
# A node with the name of a voter is ready only when it votes.
for pod in auction-3 auction-4; do
    delete_pod "$pod" TERM
    create_pod "$pod" "$five"
    update_dns
    wait_for "$pod"
done
delete_pod auction-0 KILL
delete_pod auction-1 KILL
check "the growth to five voters and the loss of two"
