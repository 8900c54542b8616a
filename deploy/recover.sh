#!/usr/bin/env bash
# Recovers a release of the Helm chart from quorum loss. See docs/disaster-recovery.md.
# It deletes no data. After an interruption, run it again.
set -euo pipefail

usage='usage: recover.sh STATEFULSET [--yes] [--survivor POD] [-n NAMESPACE] [--context NAME] [--kubeconfig FILE]'
# In seconds: for a pod that did not run before, and for each other step.
GRACE=60
TIMEOUT=${RECOVER_TIMEOUT:-600}

fail() { echo "Error: $*" >&2; exit 1; }

name='' chosen='' is_confirmed='' kubectl=(kubectl)
while [ $# -gt 0 ]; do
    case $1 in
    -h | --help) echo "$usage"; exit ;;
    -y | --yes) is_confirmed=1 ;;
    --survivor) chosen=${2:?$usage}; shift ;;
    --survivor=*) chosen=${1#*=} ;;
    -n | --namespace | --context | --kubeconfig) kubectl+=("$1" "${2:?$usage}"); shift ;;
    -n?* | --namespace=* | --context=* | --kubeconfig=*) kubectl+=("$1") ;;
    -*) fail "$usage" ;;
    *) [ -z "$name" ] || fail "$usage"; name=${1#*/} ;;
    esac
    shift
done
[ -n "$name" ] || fail "$usage"

k() { "${kubectl[@]}" "$@"; }
field() { k get "statefulset/$name" -o "jsonpath={$1}"; }
pod_uids() { k get pods -l "$selector" --no-headers -o custom-columns=:metadata.uid; }
# The pods whose detcd container has this status field set.
pods_with() {
    k get pods -l "$selector" -o "jsonpath={range .items[*]}{.metadata.name} {.status.containerStatuses[?(@.name=='detcd')].$1}{'\n'}{end}" |
        awk '$2 && $2 != "false" { print $1 }'
}

check_release() {
    local instance ready
    instance=$(field '.spec.selector.matchLabels.app\.kubernetes\.io/instance')
    selector=app.kubernetes.io/name=detcd,app.kubernetes.io/instance=$instance,app.kubernetes.io/component=member
    [[ $(field .spec.template.spec.volumes) == *"$name-recovery"* ]] ||
        fail "$name has no fence: upgrade its chart and image first, without --wait"
    [ -n "$(field .spec.volumeClaimTemplates)" ] || fail "$name has no persistence, so restarting its pods would delete the data"
    ready=$(pods_with ready)
    [ -z "$ready" ] || fail "${ready%%$'\n'*} is ready, so the cluster has quorum. After quorum loss, pods become unready within 30 s"
}

# Replaces the record, unless a concurrent recovery has done so. Also saves what a withdrawal restores.
publish() {
    local patch='[{"op":"test","path":"/data/record","value":"'$record'"},
        {"op":"replace","path":"/data","value":{"record":"'$1'","previous":"='$previous'"}}]'
    k patch "configmap/$name-recovery" --type=json -p "$patch" >/dev/null ||
        fail "cannot update configmap/$name-recovery. Is another recovery running?"
    record=$1
    # A kubelet updates the mounted file at once if the pod changes, and otherwise within minutes.
    k annotate pods -l "$selector" --overwrite "detcd-recovery=$record" >/dev/null || true
}

fence() {
    local last=${record%% *} started=$SECONDS now old current
    now=$(date +%s)
    # The time keeps the number growing even if the ConfigMap was deleted.
    generation=$((${last:-0} < now ? now : last + 1))
    expected=$(pods_with state.running.startedAt)
    echo "Fencing all members as recovery $generation, and restarting their pods."
    publish "$generation"
    # Even a pending pod may have mounted the old record.
    old=$(pod_uids)
    # kubectl can wait forever for a pod that was recreated under its name.
    k delete pods -l "$selector" --wait=false >/dev/null
    while ! current=$(pod_uids) || { [ -n "$old" ] && grep -qxF "$old" <<<"$current"; }; do
        ((SECONDS - started < TIMEOUT)) ||
            fail 'a pod has not stopped. If its node is unreachable, power that node off and delete the Node'
        sleep 2
    done
}

ranking_from() {
    # The pod's own ETCDCTL_ENDPOINTS would conflict with the flag.
    k exec "$1" -c detcd -- detcdctl survivors --endpoints=http://127.0.0.1:2381 2>/dev/null ||
        k exec "$1" -c detcd -- detcdctl survivors 2>/dev/null
}

# Waits for a ranking that covers every pod that runs, or ran before the fence.
rank() {
    local started=$SECONDS running pod missing
    echo 'Waiting for the members to report. With a DNS cache, this takes up to a minute.'
    while sleep 2; do
        running=$(pods_with state.running.startedAt) ranking='' missing=''
        for pod in $running; do ranking=$(ranking_from "$pod") && break; done
        for pod in $expected $running; do
            grep -Eq "^$pod +(intact|damaged|unusable|empty)" <<<"$ranking" || missing=$pod
        done
        if [ -n "$ranking" ] && [ -z "$missing" ]; then
            (($(wc -w <<<"$running") < $(field .spec.replicas) && SECONDS - started < GRACE)) || return 0
        fi
        ((SECONDS - started < TIMEOUT)) ||
            withdraw "no ranking covers ${missing:-any pod}: read the pods' logs. An earlier image needs an upgrade. If no volume has data, restore a backup"
    done
}

withdraw() {
    publish "$previous"
    fail "$*. Nothing was forced, and this fence is withdrawn"
}

choose() {
    local claim answer warnings=()
    printf '\n%s\n\n' "$ranking"
    for claim in $(k get pvc -l "$selector" -o name); do
        ((${claim##*-} < $(field .spec.replicas))) || warnings+=("$claim has no pod. To include it, cancel and raise replicas.")
    done
    survivor=${chosen:-$(sed -n 's/^Best survivor: //p' <<<"$ranking")}
    order=$(awk -v pod="$survivor" '$1 == pod && NF == 8 { print $7, $8 }' <<<"$ranking")
    [[ $order == "$generation "* && $ranking == *'Best survivor: '* ]] || withdraw "cannot force ${survivor:-any member}"
    if [[ $previous == *' '* ]] && (($(awk -v pod="$survivor" '$1 == pod { print $4 }' <<<"$ranking") < ${previous%% *})); then
        warnings+=("recovery ${previous%% *} may have forced another member. $survivor lacks any writes since then.")
    fi
    if ((${#warnings[@]})); then
        printf 'Warning: %s\n' "${warnings[@]}"
    elif [ -n "$is_confirmed" ]; then
        return
    fi
    read -rp "Force a new cluster from $survivor? [y/N] " answer || true
    [[ $answer == [yY]* ]] || withdraw canceled
}

check_release
k get "configmap/$name-recovery" >/dev/null 2>&1 || k create configmap "$name-recovery" --from-literal=record= >/dev/null
record=$(k get "configmap/$name-recovery" -o 'jsonpath={.data.record}')
[[ $record =~ ^([1-9][0-9]*( [0-9a-f]+)?)?$ ]] || fail "configmap/$name-recovery has an invalid record: set it to the output of date +%s"
# The prefix distinguishes an empty record from a missing key.
previous=$(k get "configmap/$name-recovery" -o 'jsonpath={.data.previous}')
previous=${previous:-$record} previous=${previous#=}
trap 'fail "interrupted. The members may stay fenced until you run this again"' INT TERM
while true; do
    unchosen=$previous
    fence
    rank
    choose
    previous=$order
    publish "$order"
    started=$SECONDS
    # The survivor refuses if a better volume has returned since the ranking.
    until [[ $(k logs "$survivor" -c detcd --tail=5) == *'not forcing, because'* ]]; do
        if [ -n "$(pods_with ready)" ]; then
            echo "$survivor has started the new cluster. The others set their data aside and join. Keep configmap/$name-recovery."
            exit
        fi
        ((SECONDS - started < TIMEOUT)) || fail "$survivor is not ready. Read its log, and run this again"
        sleep 2
    done
    [ -z "$chosen" ] || fail "another member has data that $chosen lacks. All stay fenced: run this again without --survivor"
    previous=$unchosen
    echo 'A better survivor has appeared. Starting over.'
done
