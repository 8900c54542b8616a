#!/bin/sh
# Runs a local three-member cluster until Ctrl-C, and prints usage hints once it is ready:
#   cluster.sh DETCD DIRECTORY [FIRST_PORT]
# The cluster resumes from existing data in DIRECTORY. If a member fails to start or exits with an error, the script
# reports it immediately and later exits with status 1.
set -eu
detcd=$1 directory=$2 port=${3:-2379}

client() { echo "http://127.0.0.1:$((port + 100 * $1))"; }
peer() { echo "http://127.0.0.1:$((port + 100 * $1 + 1))"; }

cluster="m0=$(peer 0),m1=$(peer 1),m2=$(peer 2)"
endpoints="$(client 0),$(client 1),$(client 2)"
mkdir -p "$directory"

# Waits for a process to exit and sets $status. A signal interrupts `wait`, so it is retried.
wait_for_exit() {
    while :; do
        before=$signals status=0
        # Some shells print a notice to stderr when a child is killed by a signal.
        wait "$1" 2>/dev/null || status=$?
        [ "$signals" -ne "$before" ] || return 0
    done
}

# Runs one member, and reports why it exited unless it was asked to stop.
member() {
    log="$directory/m$1.log" process=
    trap 'signals=$((signals + 1)); kill $process 2>/dev/null || true' INT TERM
    "$detcd" --name "m$1" --data-dir "$directory/m$1" \
        --listen-client-urls "$(client "$1")" --advertise-client-urls "$(client "$1")" \
        --listen-peer-urls "$(peer "$1")" --initial-advertise-peer-urls "$(peer "$1")" \
        --initial-cluster "$cluster" --initial-cluster-state new 2>"$log" &
    process=$!
    echo "m$1: process $process, log $log"
    wait_for_exit "$process"
    # A member that is asked to stop exits with 0 or dies from the signal (130, 143).
    case $signals:$status in
    *:0 | *:130 | [1-9]*:143) return 0 ;;
    esac
    echo "m$1 ended with status $status; the end of $log:" >&2
    tail -n 5 "$log" >&2
    return 1
}

# Waits until all members are ready, then prints usage hints.
print_usage_when_ready() {
    for i in 0 1 2; do
        until grep -q '"ready to serve client requests"' "$directory/m$i.log" 2>/dev/null; do
            # Stop if the main script has exited.
            kill -0 $$ 2>/dev/null || return 0
            sleep 0.1
        done
    done
    cat <<END

The three-member cluster is ready. In another terminal:

    export PATH="$(dirname "$detcd"):\$PATH"
    export ETCDCTL_ENDPOINTS=$endpoints
    detcdctl put greeting hello
    detcdctl get greeting
    detcdctl endpoint status -w table

Press Ctrl-C to stop it. The data stays in $directory and is reused on the next start.
END
}

signals=0 members=
# A terminal signals the whole process group, but a supervisor signals only this script.
trap 'signals=$((signals + 1)); kill $members 2>/dev/null || true' INT TERM
for i in 0 1 2; do
    [ ! -e "$directory/m$i.log" ] || mv "$directory/m$i.log" "$directory/m$i.log.old"
    member "$i" &
    members="$members $!"
done
print_usage_when_ready &
usage_pid=$!

failed=0
for pid in $members; do
    wait_for_exit "$pid"
    [ "$status" -eq 0 ] || failed=1
done
kill "$usage_pid" 2>/dev/null || true
exit $failed
