#!/usr/bin/env bash
# Checks the files of this folder: names of metrics and settings against the code, and formats with the tools of their
# makers. Tools that are not installed are skipped with a message, and the exit status is then 77.
#
#   deploy/check.sh
set -euo pipefail
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# check WHAT COMMAND...: runs a check, and prints its output if it fails.
check() {
    "${@:2}" >"$work/output" 2>&1 || { printf 'FAILED: %s\n' "$1" >&2; cat "$work/output" >&2; exit 1; }
    printf 'ok: %s\n' "$1"
}
status=0
skip() { printf 'skipped: %s\n' "$*"; status=77; }

# The dashboard uses only metrics that the documentation of `NodeStats` or of `ReplicatedStore` lists.
metrics_are_documented() {
    local unknown
    unknown=$(comm -23 <(grep -o 'distribute_[a-z_]*' grafana.json | sort -u) \
        <(grep -h '^/// | `distribute_' ../src/api/stats.rs ../entities/src/store/replicated.rs | grep -o 'distribute_[a-z_]*' | sort -u))
    [ -z "$unknown" ] || { printf 'not documented: %s\n' $unknown; return 1; }
}
check "metrics of grafana.json" metrics_are_documented

# The manifest contains each of the gateway's own variables.
settings_are_set() {
    local name names
    names=$(grep -ohE 'settings::[a-z]+(::<[A-Za-z]+>)?\("[A-Z_]+"' ../examples/gateway/src/*.rs | grep -oE '[A-Z_]{3,}') || return 1
    for name in $names; do
        grep -q "name: $name\$" kubernetes.yaml || { echo "kubernetes.yaml does not set $name"; return 1; }
    done
}
check "settings of kubernetes.yaml" settings_are_set

# A node only warns of a misspelled variable.
settings_exist() {
    local name
    for name in $(grep -rohE 'DISTRIBUTE_[A-Z0-9_]+' . | sort -u); do
        grep -q "\"$name\"" ../src/api/node/settings/names.rs || { echo "$name is no setting"; return 1; }
    done
}
check "names of the settings" settings_exist

# `systemd-analyze` accepts all that its own version knows. Ubuntu 22.04 has systemd 249, which lacks these specifiers.
unit_suits_systemd_249() { ! grep -E '^[^#]*%[dDqyY]' gateway.service; }
check "specifiers of gateway.service" unit_suits_systemd_249

if python3 -m venv "$work/python" >"$work/output" 2>&1 &&
    "$work/python/bin/pip" install --quiet kubernetes-validate==1.37.0 >"$work/output" 2>&1; then
    for file in {,replicated/}kubernetes.yaml; do
        check "$file, as Kubernetes 1.37" "$work/python/bin/kubernetes-validate" --strict "$file"
    done
    check "grafana.json" "$work/python/bin/python" -m json.tool grafana.json
else
    skip "kubernetes.yaml and grafana.json: $(tail -n 1 "$work/output")"
fi

# has_compose COMMAND..: earlier versions reject the key `name`.
has_compose() {
    local version
    version=$("$@" version --short 2>/dev/null) || return 1
    printf '%s\n' 2.3.3 "${version#v}" | sort --check=quiet --version-sort
}
check_compose() {
    local file
    for file in {,replicated/}compose.yaml; do check "$file" "$@" --file "$file" config --quiet; done
}
if has_compose docker compose; then
    check_compose docker compose
elif has_compose docker-compose; then
    check_compose docker-compose
else
    skip "compose.yaml: Compose 2.3.3 or later is not installed"
fi

if command -v systemd-analyze >/dev/null; then
    for unit in gateway relay; do
        # The program is not installed here.
        sed 's|^ExecStart=.*|ExecStart=/bin/true|' $unit.service >"$work/$unit.service"
        # Without this option, unknown settings are only warnings.
        check $unit.service systemd-analyze verify --recursive-errors=no "$work/$unit.service"
    done
else
    skip "gateway.service and relay.service: systemd-analyze is not installed"
fi

if command -v promtool >/dev/null; then
    check prometheus.yaml promtool check config prometheus.yaml
    # promtool parses queries only as parts of rules.
    {
        echo 'groups: [{name: dashboard, rules: ['
        grep -n '"expr":' grafana.json | sed 's/$__rate_interval/1m/; s/^\([0-9]*\):\(.*"\),\?$/  {record: line\1, \2},/'
        echo ']}]'
    } >"$work/rules.yaml"
    check "queries of grafana.json" promtool check rules "$work/rules.yaml"
else
    skip "prometheus.yaml and queries of grafana.json: promtool is not installed"
fi

exit "$status"
