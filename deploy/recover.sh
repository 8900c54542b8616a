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

# One line for each pod: its name, its node, its Ready condition and the reason, whether its detcd container is ready,
# and since when that runs.
pod_states() {
    local condition=".status.conditions[?(@.type=='Ready')]" container=".status.containerStatuses[?(@.name=='detcd')]"
    local line="{.metadata.name}|{.spec.nodeName}|{$condition.status}|{$condition.reason}"
    k get pods -l "$selector" -o "jsonpath={range .items[*]}$line|{$container.ready}|{$container.state.running.startedAt}{'\n'}{end}"
}

# Whether a pod's container status is current. Only the kubelet updates it, so it stays as it was when a node dies.
# The control plane then changes the pod's Ready condition. But so does a sidecar or a readiness gate that fails.
has_live_kubelet() {
    local node=$1 condition=$2 reason=$3 container_ready=$4 node_ready
    if node_ready=$(k get "node/$node" --ignore-not-found -o "jsonpath={.status.conditions[?(@.type=='Ready')].status}" 2>/dev/null); then
        # The condition is Unknown once the kubelet has stopped reporting, and absent if the Node was deleted.
        [[ $node_ready == True || $node_ready == False ]]
    else
        # Without permission to read nodes, the only sign is a ready container in a pod that is unready for no reason.
        [[ $container_ready != true || $condition == True || $reason =~ ^(Containers|ReadinessGates)NotReady$ ]]
    fi
}

# Reads pod_states, and prints the pods on live nodes whose detcd container is in the state $1: running or ready.
select_pods() {
    local pod node condition reason container_ready started
    while IFS='|' read -r pod node condition reason container_ready started; do
        [[ -n $started && ($1 == running || $container_ready == true) ]] || continue
        if has_live_kubelet "$node" "$condition" "$reason" "$container_ready"; then echo "$pod"; fi
    done
}

pods_that_are() { pod_states | select_pods "$1"; }

report_dead_nodes() {
    local pod node condition reason container_ready
    while IFS='|' read -r pod node condition reason container_ready _; do
        [ -z "$node" ] || has_live_kubelet "$node" "$condition" "$reason" "$container_ready" ||
            echo "$pod may still run on $node, which does not respond. Power that node off, and delete the Node."
    done
}

check_release() {
    local instance ready
    instance=$(field '.spec.selector.matchLabels.app\.kubernetes\.io/instance')
    selector=app.kubernetes.io/name=detcd,app.kubernetes.io/instance=$instance,app.kubernetes.io/component=member
    [[ $(field .spec.template.spec.volumes) == *"$name-recovery"* ]] ||
        fail "$name has no fence: upgrade its chart and image first, without --wait"
    [ -n "$(field .spec.volumeClaimTemplates)" ] || fail "$name has no persistence, so restarting its pods would delete the data"
    containers=$(field .spec.template.spec.containers)
    ready=$(pods_that_are ready)
    [ -z "$ready" ] || fail "${ready%%$'\n'*} is ready, so the cluster has quorum. After quorum loss, pods become unready within 30 s, or a minute if their node has died"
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
    local last=${record%% *} started=$SECONDS now states old current
    now=$(date +%s)
    # The time keeps the number growing even if the ConfigMap was deleted.
    generation=$((${last:-0} < now ? now : last + 1))
    states=$(pod_states)
    echo "Fencing all members as recovery $generation, and restarting their pods."
    publish "$generation"
    # Even a pending pod may have mounted the old record.
    old=$(pod_uids)
    # kubectl can wait forever for a pod that was recreated under its name.
    k delete pods -l "$selector" --wait=false >/dev/null
    report_dead_nodes <<<"$states"
    # The status of a pod never proves that it has stopped. Only its deletion does.
    while ! current=$(pod_uids) || { [ -n "$old" ] && grep -qxF "$old" <<<"$current"; }; do
        ((SECONDS - started < TIMEOUT)) ||
            fail 'a pod has not stopped. If its node is unreachable, power that node off and delete the Node'
        sleep 2
    done
    # The nodes are checked last, because one may have died meanwhile.
    ran_on_live_node=$(select_pods running <<<"$states")
    ran=$(awk -F '|' '$6 { print $1 }' <<<"$states")
}

# The pods that ran before the fence. One whose node has died counts only if it has got another node: with a local
# volume, it never will.
expected_pods() {
    local pod node
    echo "$ran_on_live_node"
    pod_states | while IFS='|' read -r pod node _; do
        if [ -n "$node" ] && grep -qxF "$pod" <<<"$ran"; then echo "$pod"; fi
    done
}

ranking_from() {
    # The pod's own ETCDCTL_ENDPOINTS would conflict with the flag.
    k exec "$1" -c detcd -- detcdctl survivors --endpoints=http://127.0.0.1:2381 2>/dev/null ||
        k exec "$1" -c detcd -- detcdctl survivors 2>/dev/null
}

best_survivor() { sed -n 's/^Best survivor: //p' <<<"$ranking"; }

# Waits for a ranking that covers every pod that runs, or is expected to run again.
rank() {
    local started=$SECONDS running expected pod missing best own_ranking
    echo 'Waiting for the members to report. With a DNS cache, this takes up to a minute.'
    while sleep 2; do
        expected=$(expected_pods)
        running=$(pods_that_are running) ranking='' missing=''
        for pod in $running; do ranking=$(ranking_from "$pod") && break; done
        # Only the best survivor knows the backup timeline that its data belongs to.
        best=$(best_survivor)
        if [ -n "$best" ] && [ "$best" != "$pod" ] && own_ranking=$(ranking_from "$best"); then ranking=$own_ranking; fi
        for pod in $expected $running; do
            grep -Eq "^$pod +(intact|damaged|unusable|empty)" <<<"$ranking" || missing=$pod
        done
        if [ -n "$ranking" ] && [ -z "$missing" ]; then
            ((SECONDS - started < GRACE)) || return 0
            (($(wc -w <<<"$running") < $(field .spec.replicas))) || [[ $ranking == *'Backup: not read.'* ]] || return 0
        fi
        ((SECONDS - started < TIMEOUT)) ||
            withdraw "no ranking covers ${missing:-any pod}: read the pods' logs. An earlier image needs an upgrade. If no volume has data, restore a backup"
    done
}

withdraw() {
    publish "$previous"
    fail "$*. Nothing was forced, and this fence is withdrawn"
}

# Prints a warning unless the survivor is known to have all writes that the backup archive has.
backup_warning() {
    local row_before_survivor="\(backup\) .*"$'\n'"$survivor "
    if [[ $ranking == *'Backup: ahead.'* ]]; then
        echo "the backup has writes that $survivor lacks. To keep them, cancel and restore it: see docs/backup-and-restore.md."
    elif [[ $ranking == *'Backup: '* ]]; then
        [[ $ranking == *'Backup: not ahead.'* && ! $ranking =~ $row_before_survivor ]] ||
            echo "the backup may have writes that $survivor lacks."
    elif [[ $containers =~ --backup-url|ETCD_BACKUP_URL ]]; then
        echo "the backup may have writes that $survivor lacks. This image cannot compare them: upgrade it."
    fi
}

choose() {
    local claim answer backup warnings=()
    printf '\n%s\n\n' "$ranking"
    for claim in $(k get pvc -l "$selector" -o name); do
        ((${claim##*-} < $(field .spec.replicas))) || warnings+=("$claim has no pod. To include it, cancel and raise replicas.")
    done
    survivor=${chosen:-$(best_survivor)}
    order=$(awk -v pod="$survivor" '$1 == pod && NF == 8 { print $7, $8 }' <<<"$ranking")
    [[ $order == "$generation "* && $ranking == *'Best survivor: '* ]] || withdraw "cannot force ${survivor:-any member}"
    if [[ $previous == *' '* ]] && (($(awk -v pod="$survivor" '$1 == pod { print $4 }' <<<"$ranking") < ${previous%% *})); then
        warnings+=("recovery ${previous%% *} may have forced another member. $survivor lacks any writes since then.")
    fi
    backup=$(backup_warning)
    [ -z "$backup" ] || warnings+=("$backup")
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
        if [ -n "$(pods_that_are ready)" ]; then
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
