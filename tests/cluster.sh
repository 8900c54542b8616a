#!/bin/sh
# Three members on this machine, until Ctrl-C: cluster.sh DETCD DIRECTORY [FIRST_PORT]. Says what to do next once all serve.
# Started again on the same directory, they go on where they were. Fails if a member does not start, or ends with an error, and says so at once.
set -eu
detcd=$1 directory=$2 port=${3:-2379}

client() { echo "http://127.0.0.1:$((port + 100 * $1))"; }
peer() { echo "http://127.0.0.1:$((port + 100 * $1 + 1))"; }

cluster="m0=$(peer 0),m1=$(peer 1),m2=$(peer 2)"
endpoints="$(client 0),$(client 1),$(client 2)"
mkdir -p "$directory"

# Waits for a process to its end. A signal ends the wait and not yet the process, which is waited for again.
status_of() {
    while :; do
        before=$signals status=0
        # Some shells say on their error output that a signal ended it, which is nothing to tell.
        wait "$1" 2>/dev/null || status=$?
        [ "$signals" -ne "$before" ] || return 0
    done
}

# One member: runs it, and tells why it ended, if not because it was told to.
member() {
    log="$directory/m$1.log" process=
    trap 'signals=$((signals + 1)); kill $process 2>/dev/null || true' INT TERM
    "$detcd" --name "m$1" --data-dir "$directory/m$1" \
        --listen-client-urls "$(client "$1")" --advertise-client-urls "$(client "$1")" \
        --listen-peer-urls "$(peer "$1")" --initial-advertise-peer-urls "$(peer "$1")" \
        --initial-cluster "$cluster" --initial-cluster-state new 2>"$log" &
    process=$!
    echo "m$1: process $process, log $log"
    status_of "$process"
    # Whoever is told to end ends in order, or by the very signal (130, 143).
    case $signals:$status in
    *:0 | *:130 | [1-9]*:143) return 0 ;;
    esac
    echo "m$1 ended with status $status; the end of $log:" >&2
    tail -n 5 "$log" >&2
    return 1
}

# Waits until all serve, and tells how to use them.
tell() {
    for i in 0 1 2; do
        until grep -q '"ready to serve client requests"' "$directory/m$i.log" 2>/dev/null; do
            # Nobody is left to tell.
            kill -0 $$ 2>/dev/null || return 0
            sleep 0.1
        done
    done
    cat <<END

Three members serve. In another terminal:

    export PATH="$(dirname "$detcd"):\$PATH"
    export ETCDCTL_ENDPOINTS=$endpoints
    detcdctl put greeting hello
    detcdctl get greeting
    detcdctl endpoint status -w table

Ctrl-C ends them. Started again on $directory, they go on where they were.
END
}

signals=0 members=
# A terminal tells the members itself; a supervisor tells only this script.
trap 'signals=$((signals + 1)); kill $members 2>/dev/null || true' INT TERM
for i in 0 1 2; do
    [ ! -e "$directory/m$i.log" ] || mv "$directory/m$i.log" "$directory/m$i.log.old"
    member "$i" &
    members="$members $!"
done
tell &
teller=$!

failed=0
for each in $members; do
    status_of "$each"
    [ "$status" -eq 0 ] || failed=1
done
kill "$teller" 2>/dev/null || true
exit $failed
