# Sourced by run.sh and coverage.sh. Prints the directories of etcd-written files that a target reads in addition to
# seeds/TARGET, relative to fuzz/.
golden() {
  case $1 in
    bbolt) echo ../tests/golden/{bbolt,etcd} ;;
    snap) echo ../tests/golden/etcd ;;
    wal) echo ../tests/golden/wal ;;
  esac
}
