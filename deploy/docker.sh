#!/usr/bin/env bash
# Builds both images, and runs them on a Docker engine: with the Compose files, and with a node file as `--env-file`. It uses
# the ports 8081 to 8083 of loopback, and removes its containers, volumes and images. Ends with 77 without Docker or Compose.
#
#   deploy/docker.sh
set -euo pipefail
cd "$(dirname "$0")/.."
docker info >/dev/null 2>&1 || { echo "SKIPPED: there is no Docker engine" >&2; exit 77; }
docker compose version >/dev/null 2>&1 || { echo "SKIPPED: there is no \`docker compose\`" >&2; exit 77; }
. tests/scripts/common/cluster.sh

project=distribute-test-$$
gateway() { docker compose --progress quiet --project-name "$project-gateway" --file deploy/compose.yaml "$@"; }
auction() { docker compose --progress quiet --project-name "$project-auction" --file deploy/replicated/compose.yaml "$@"; }
remove_all() {
    local status=$?
    docker rm --force "$project-a" "$project-b" >/dev/null 2>&1 || true
    gateway down --volumes --rmi local --timeout 0 || true
    auction down --volumes --rmi local --timeout 0 || true
    rm -rf "$work"
    exit "$status"
}
trap remove_all EXIT

get() { curl --silent --fail --noproxy '*' --max-time 5 "http://localhost:$1$2" --output "$work/response" "${@:3}"; }
has_logged() { docker logs "$1" >"$work/log" 2>&1 && grep -qF -- "$2" "$work/log"; }

# stop CONTAINER..: checks that the processes end by themselves, and without an error.
stop() {
    local container began=$SECONDS
    docker stop --time 20 "$@" >/dev/null 2>&1
    for container; do
        [ "$(docker inspect --format '{{.State.ExitCode}}' "$container")" = 0 ] || fail "$container has not stopped in order"
    done
    took=$((SECONDS - began))
}

gateway build
gateway up --wait
for port in 8081 8082 8083; do
    within 60 "the gateway at $port serves" get "$port" /prices/tea
    within 60 "the gateway at $port knows a leader" get "$port" /leader
done
stop $(gateway ps --quiet)
say "Three gateways have elected a leader, and stopped in order within $took s."

cookie=$(docker run --rm --entrypoint sh "$project-gateway-node1" -c 'distribute cookie new cookie >&2 && cat cookie')
# run WORD PORT: starts a gateway that needs the other one.
run() {
    cat >"$work/$1.node" <<END
DISTRIBUTE_NODE_NAME=shop@$1
DISTRIBUTE_SEEDS=a,b
DISTRIBUTE_BOOTSTRAP_EXPECT=2
DISTRIBUTE_COOKIE=$cookie
END
    docker run --detach --name "$project-$1" --network "$project-gateway_default" --network-alias "$1" \
        --publish "127.0.0.1:$2:8080" --env-file "$work/$1.node" "$project-gateway-node1" >/dev/null
}
run a 8081
run b 8082
for port in 8081 8082; do within 60 "the gateway at $port is ready" get "$port" /readyz; done
stop "$project-b"
within 20 "a sees that b has left" has_logged "$project-a" "reason=Left"
stop "$project-a"
say "Two gateways with --env-file have formed a cluster, and left it in order."

has_auction() { get "$1" /auctions && grep -q Teapot "$work/response"; }
auction build
FIRST_START=true auction up --wait
auction up --wait
within 60 "an auction is opened" get 8081 /auctions/00000000-0000-4000-8000-000000000001 --request PUT \
    --header 'Content-Type: application/json' --data '{"title":"Teapot","seconds":3600,"details":0}'
for number in 1 2 3; do
    auction rm --stop --force "node$number" >/dev/null
    docker volume rm "$project-auction_store$number" >/dev/null
    auction up --wait
    within 60 "node$number has the auction" has_auction "808$number"
done
stop $(auction ps --quiet)
say "The auction has survived the replacement of each volume, and its voters have stopped in order within $took s."

auction up --detach node1
alone=$(auction ps --quiet node1)
is_waiting() { docker logs --since "$(docker inspect --format '{{.State.StartedAt}}' "$alone")" "$alone" 2>&1 | grep "is waiting" >/dev/null; }
within 60 "the voter waits for the others" is_waiting
stop "$alone"
((took < 5)) || fail "a waiting voter took $took s to stop"
say "A voter that waits for its store stops within $took s, as process 1 of its container."
