#!/usr/bin/env bash
# Three gateways with the settings of deploy/, but as processes on one machine, and requests to them: probes, prices, a
# trace, metrics, a frozen node, a shutdown, a crash. Needs curl, Python, and Linux, where all addresses in 127.0.0.0/8 are
# local.
#
#   tests/scripts/gateway.sh
cd "$(dirname "$0")/../.."
. tests/scripts/common/programs.sh
build_programs --workspace --bin gateway --bin node
. tests/scripts/common/cluster.sh

# The entry point and the probes are taken from the deployment files.
program=$(realpath "$PROGRAMS/$(sed -n 's/^ARG PACKAGE=//p' deploy/Dockerfile)")
probe() { grep -A 2 "$1:" deploy/kubernetes.yaml | sed -n 's/ *path: //p'; }
liveness=$(probe livenessProbe)
readiness=$(probe readinessProbe)

python3 tests/scripts/common/collector.py >"$work/collector.log" 2>&1 &
pid[collector]=$!
within 20 "the collector prints its port" test -s "$work/collector.log"
export OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:$(head -n 1 "$work/collector.log") OTEL_BSP_SCHEDULE_DELAY=100

# gateway WORD HOST SETTING...: starts a gateway.
gateway() {
    : >"$work/$1.log"
    (cd "$work" && exec env DISTRIBUTE_NODE_NAME="shop@$2" DISTRIBUTE_SEEDS=127.0.1.1,127.0.1.2,127.0.1.3 \
        DISTRIBUTE_BOOTSTRAP_EXPECT=2 HTTP_ADDRESS="$2:8080" "${@:3}" "$program") >"$work/$1.log" 2>&1 &
    pid[$1]=$!
    host[$1]=$2
}
declare -A host

# get WORD PATH OPTION...: prints the response of a gateway, and then its status.
get() { curl --silent --max-time 5 --write-out ' %{http_code}' "${@:3}" "http://${host[$1]}:8080$2" || true; }
responds() { [[ "$(get "$1" "$2")" == *" $3" ]]; }

gateway a 127.0.1.1
within 20 "a is alive" responds a "$liveness" 200
responds a "$readiness" 503 || fail "a is ready without the others"
say "a is alive, and not ready without the others."

gateway b 127.0.1.2 DISTRIBUTE_COOKIE_FILE="$work/cluster.cookie"
# c exports its spans only when it ends.
echo DISTRIBUTE_COOKIE_FILE=cluster.cookie >"$work/c.node"
gateway c 127.0.1.3 DISTRIBUTE_NODE_FILE="$work/c.node" OTEL_BSP_SCHEDULE_DELAY=3600000
for node in a b c; do within 20 "$node is ready" responds "$node" "$readiness" 200; done
say "All three are ready."

# Values as an editor may leave them in a file of variables.
gateway d 127.0.1.4 DISTRIBUTE_NODE_NAME=$'\xef\xbb\xbf"shop@127.0.1.4"\r' DISTRIBUTE_SEEDS=$'shop@127.0.1.1, 127.0.1.2\r' \
    DISTRIBUTE_BOOTSTRAP_EXPECT="'2' " DISTRIBUTE_COOKIE_FILE="\"$work/cluster.cookie\"" \
    HTTP_ADDRESS=$'\xef\xbb\xbf"127.0.1.4:8080"\r'
within 20 "d is ready" responds d "$readiness" 200
said d 'node=shop@127.0.1.4:4370' || fail "d has another name"
kill -TERM "${pid[d]}"
wait "${pid[d]}" || fail "d ended with $?"
for setting in DISTRIBUTE_BOOTSTRAP_EXPECT=three DISTRIBUTE_SEEDS=a:b HTTP_ADDRESS=$'\xff' DISTRIBUTE_VOTERS=shop DISTRIBUTE_BIND=any; do
    gateway d 127.0.1.4 "$setting"
    within 20 "d rejects $setting" said d "error: ${setting%%=*}: "
    ! wait "${pid[d]}" || fail "d ended without an error"
done
unset "pid[d]"
say "Quotes and line ends in settings are ignored, and an invalid setting is named."

declare -A trace
served_by() { # the response to a request to a comes from this node
    local expected='{"item":"tea","cents":300,"node":"shop@'${host[$1]}':4370"} 200'
    trace[$1]=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
    [ "$(get a /prices/tea --header "traceparent: 00-${trace[$1]}-00f067aa0ba902b7-01")" = "$expected" ]
}
for node in a b c; do
    within 20 "$node responds to a request to a" served_by "$node"
    grep -q "${trace[$node]}.*price requested" "$work/$node.log" || fail "the trace did not arrive at $node"
done
responds a /prices/gold 404 || fail "a should not know the price of gold: $(get a /prices/gold)"
say "Requests to a are served by a, b and c, in the trace of the client."

# has_spans TRACE: whether the span of a request is a child of the client's span, and the parent of a handler's span.
has_spans() {
    local request
    for request in $(sed -n "s|^$1 \(.*\) 00f067aa0ba902b7 GET /prices/{item}$|\1|p" "$work/collector.log"); do
        grep -q "^$1 .* $request Prices.price$" "$work/collector.log" && return
    done
    return 1
}
within 20 "the spans of a request to a and its handler on b arrive" has_spans "${trace[b]}"
say "The collector has received the spans of a request and its handler, in the trace of the client."

metrics=$(get a /metrics)
grep -q '^distribute_sessions{node="shop@127.0.1.1:4370"} 2$' <<<"$metrics" || fail "a should count two sessions"
# The gateway has no replicated store, whose tests check the other metrics.
for metric in $(grep -o 'distribute_[a-z_]*' deploy/grafana.json | grep -v '^distribute_store_'); do
    grep -q "^$metric{" <<<"$metrics" || fail "the dashboard uses $metric, which a does not export"
done
say "a exports the metrics of the dashboard."

# The deadline ends before a repeats the call on another node.
# If a notices the silence of b before it has chosen b for a request, it avoids b. Then b resumes, for another attempt.
times_out() {
    kill -STOP "${pid[b]}"
    for _ in {1..5}; do
        [[ "$(get a /prices/tea --header 'x-envoy-expected-rq-timeout-ms: 20')" == *" 504" ]] && return
    done
    kill -CONT "${pid[b]}"
    return 1
}
within 60 "a request to the frozen b ends at its deadline" times_out
kill -CONT "${pid[b]}"
say "b was frozen, and a request to it ended with 504 at its deadline."

exec 3<>"/dev/tcp/${host[c]}/8080"
printf 'GET /prices/tea HTTP/1.1\r\nHost: ' >&3
responds c "$liveness" 200 || fail "c does not respond beside half a request"
kill -TERM "${pid[c]}"
within 20 "c stops its node beside half a request" said c "node stopped"
exec 3>&-
wait "${pid[c]}" || fail "c ended with $?"
unset "pid[c]"
within 20 "the last spans of c arrive" has_spans "${trace[c]}"
within 20 "a and b serve without c" served_by a
for _ in {1..20}; do responds a /prices/tea 200 || fail "a request failed after c had left"; done
say "c left after SIGTERM and exported its last spans, and no request failed."

within 60 "b serves again" served_by b
crash b
for _ in {1..20}; do responds a /prices/tea 200 || fail "a request failed after b was killed"; done
say "b was killed, and no request failed."
