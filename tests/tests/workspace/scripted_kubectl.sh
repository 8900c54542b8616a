# Stands in for kubectl and for the passage of time while deploy/recover.sh runs. Bash reads it through BASH_ENV.
#
# The state of the Kubernetes cluster is in files in the working directory:
#   pods      one line for each pod: NAME UID NODE READY REASON CONTAINER_READY STARTED, with - for an absent field
#   dead      the nodes whose kubelet is dead. Their pods keep their container status, and outlive a deletion
#   deleted   the nodes that the operator has powered off and deleted. Their pods are replaced by pending ones
#   ranking   the output of detcdctl survivors, with GEN for the generation. ranking.first is the first two outputs
#   record    the ConfigMap's record
#
# The tests set these variables:
#   POWER_OFF        the operator deletes the dead nodes while the script waits
#   RESCHEDULE       their pods get another node, where they wait for their volumes
#   NODES_FORBIDDEN  the user may not read nodes
#   ARGS             the members' flags

sleep() { SECONDS=$((SECONDS + 10 * $1)); }

# Expands the jsonpath template $1 for each pod, and fails on an expression that it does not know.
print_pods() {
    local template=${1#'jsonpath={range .items[*]}'} name uid node ready reason container started line
    local condition='.status.conditions[?(@.type=="Ready")]' status='.status.containerStatuses[?(@.name=="detcd")]'
    template=${template%'{end}'} template=${template//\'/\"}
    while read -r name uid node ready reason container started; do
        line=${template//'{.metadata.name}'/$name}
        line=${line//'{.spec.nodeName}'/${node#-}}
        line=${line//"{$condition.status}"/${ready#-}}
        line=${line//"{$condition.reason}"/${reason#-}}
        line=${line//"{$status.ready}"/${container#-}}
        line=${line//"{$status.state.running.startedAt}"/${started#-}}
        line=${line%'{"\n"}'}
        [[ $line != *'{'* ]] || { echo "unknown jsonpath in $line" >&2; return 1; }
        echo "$line"
    done <pods
}

# Deletes the pods, or with $1 set to "orphaned" only those of deleted nodes. The StatefulSet recreates them.
replace_pods() {
    local name uid node rest
    while read -r name uid node rest; do
        if grep -qx -e "$node" deleted && [ -n "${RESCHEDULE:-}" ]; then
            echo "$name new-$uid spare False ContainersNotReady false -"
        elif grep -qx -e "$node" deleted || [[ $node == - && $1 == all ]]; then
            echo "$name new-$uid - - - - -"
        elif grep -qx -e "$node" dead || [ "$1" = orphaned ]; then
            echo "$name $uid $node $rest"
        else
            echo "$name new-$uid $node False ContainersNotReady false now"
        fi
    done <pods >pods.next
    mv pods.next pods
}

print_uids() {
    awk '{ print $2 }' pods
    if [ -e pods.deleted ] && [ -n "${POWER_OFF:-}" ]; then
        cp dead deleted
        replace_pods orphaned
    fi
}

print_node() {
    [ -z "${NODES_FORBIDDEN:-}" ] || { echo 'Error from server (Forbidden)' >&2; return 1; }
    if grep -qx "$1" deleted; then return; fi
    if grep -qx "$1" dead; then printf Unknown; else printf True; fi
}

# A record with a ticket forces detcd-1, which then becomes ready.
patch_record() {
    local record=${1##*'{"record":"'}
    record=${record%%\"*}
    echo "$record" >record
    if [[ $record == *' '* ]]; then
        awk '$1 == "detcd-1" { $4 = "True"; $5 = "-"; $6 = "true" } { print }' pods >pods.next
        mv pods.next pods
    fi
}

print_ranking() {
    local file=ranking
    [ "$1" = detcd-1 ] || [ "$1" = detcd-3 ] || return 1
    echo >>rankings
    if [ -e ranking.first ] && (($(wc -l <rankings) <= 2)); then file=ranking.first; fi
    sed "s/GEN /$(<record) /" "$file"
}

kubectl() {
    case "$*" in
    'get statefulset/detcd '*matchLabels*) printf detcd ;;
    'get statefulset/detcd '*.volumes*) printf '[{"configMap":{"name":"detcd-recovery"}}]' ;;
    'get statefulset/detcd '*.volumeClaimTemplates*) printf '[{}]' ;;
    'get statefulset/detcd '*.containers*) printf '[{"args":["%s"]}]' "${ARGS:-}" ;;
    'get statefulset/detcd '*.replicas*) wc -l <pods ;;
    'get pods '*:metadata.uid) print_uids ;;
    'get pods '*jsonpath*) print_pods "${*: -1}" ;;
    'get node/'*' --ignore-not-found '*) print_node "${2#node/}" ;;
    'get configmap/detcd-recovery '*.data.record*) cat record ;;
    'get configmap/detcd-recovery'* | 'get pvc '* | 'annotate pods '* | 'logs '*) ;;
    'patch configmap/detcd-recovery '*) patch_record "${*: -1}" ;;
    'delete pods '*--wait=false) touch pods.deleted; replace_pods all ;;
    'exec '*' detcdctl survivors'*) print_ranking "$2" ;;
    *) echo "kubectl $*" >>unexpected; return 1 ;;
    esac
}
