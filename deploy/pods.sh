# Runs the pods of a manifest as plain processes. Each pod has the variables of the manifest, a network namespace, a volume,
# and a new address at each start. A hosts file replaces DNS. Sourced at the top of the repository, with these variables:
#
#   script, manifest    paths of the caller and of its manifest
#   program, options    name of its program, and the options with which Cargo builds that
#   ip_versions         the script runs once for each, with the arguments `--inside VERSION`
#
# Needs a C compiler, curl, `ip` (iproute2) and the right to create namespaces. Ends with 77 if the machine does not allow it.
. tests/scripts/common/programs.sh

skip() { echo "SKIPPED: $*" >&2; exit 77; }

if [ "${1-}" != --inside ]; then
    for tool in cc curl ip unshare; do command -v "$tool" >/dev/null || skip "there is no $tool"; done
    build_programs $options
    # All processes and devices end with these namespaces.
    own=(--net --mount --pid --fork --kill-child)
    trial='mount -t tmpfs none /run && ip link add test type bridge && ip address add fd00::1/64 dev test'
    for as in "--user --map-root-user" ""; do
        unshare $as "${own[@]}" sh -c "$trial" 2>/dev/null || continue
        for version in $ip_versions; do unshare $as "${own[@]}" "$script" --inside "$version" || exit 1; done
        exit 0
    done
    skip "this machine allows no network namespaces with bridges and IPv6"
fi

. tests/scripts/common/cluster.sh
program=$PROGRAMS/$program
service=$(sed -n 's/^  serviceName: //p' "$manifest")
volume=$(sed -n '/^  volumeClaimTemplates:/,$s/^ *name: //p' "$manifest")
mount_path=$(grep -A 1 -e "- name: $volume\$" "$manifest" | sed -n 's/ *mountPath: //p')
declare -A address
if [ "$2" = 4 ]; then network=10.77.0. prefix=(/24); else network=fd77:: prefix=(/64 nodad); fi
last=1
secret=/run/secrets/$(sed -n 's/^ *secretName: //p' "$manifest")

mount -t tmpfs none /run # where `ip netns` keeps its names
mkdir -p "$secret"
echo pk1-aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypqeeggyf >"$secret/cookie" # only for these namespaces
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

# create_pod POD [VARIABLE=VALUE]..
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
    environment+=("${@:2}")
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

# get POD PATH [OPTION]..: writes the body to $work/response.
get() {
    local host=${address[$1]}
    [[ $host != *:* ]] || host=[$host]
    curl --silent --fail --noproxy '*' --globoff --max-time 5 "http://$host:8080$2" --output "$work/response" "${@:3}"
}
