package upgrade

import "slices"

// scenario is a sequence of upgrades and rollbacks of one cluster.
type scenario struct {
	name  string
	from  Program
	steps []step
	// isSecured enables TLS and authentication.
	isSecured bool
	// bySnapshot retains so few Raft entries that a restarted member needs a snapshot from the leader.
	bySnapshot bool
}

var scenarios = []scenario{
	{name: "3.7", from: Etcd37, steps: slices.Concat(from37, replaceAll(Detcd))},
	{name: "3.7-snapshots", from: Etcd37, steps: from37, bySnapshot: true},
	{name: "3.6", from: Etcd36, steps: slices.Concat(from36, upgradeAgain)},
	{name: "3.6-snapshots", from: Etcd36, steps: from36, bySnapshot: true},
	{name: "3.6-secured", from: Etcd36, steps: from36, isSecured: true},
	{name: "3.6-given-up", from: Etcd36, steps: aborted},
	{name: "previous", from: Previous, steps: fromPrevious},
	{name: "previous-snapshots", from: Previous, steps: fromPrevious, bySnapshot: true, isSecured: true},
}

var from37 = slices.Concat([]step{awaitVersion("3.7")}, replaceAll(Detcd), replaceAll(Etcd37))

var from36 = slices.Concat(
	[]step{awaitVersion("3.6")},
	replaceAll(Detcd),
	[]step{awaitVersion("3.7"), downgrade("validate", "3.6"), downgrade("enable", "3.6"), awaitVersion("3.6")},
	replaceAll(Etcd36),
	[]step{downgradeFinished},
)

var upgradeAgain = append(replaceAll(Detcd), awaitVersion("3.7"))

// aborted rolls back at every point where an operator can.
var aborted = []step{
	// While one 3.6 member remains, a rollback needs no downgrade.
	awaitVersion("3.6"), replace(0, Detcd), replace(1, Detcd), awaitVersion("3.6"), replace(0, Etcd36),
	replace(0, Detcd), replace(2, Detcd), awaitVersion("3.7"),
	// Cancel before any member is downgraded.
	downgrade("enable", "3.6"), awaitVersion("3.6"), downgrade("cancel"), downgradeFinished, awaitVersion("3.7"),
	// Cancel after one member is downgraded.
	downgrade("enable", "3.6"), awaitVersion("3.6"), replace(1, Etcd36),
	downgrade("cancel"), downgradeFinished, awaitVersion("3.6"), replace(1, Detcd), awaitVersion("3.7"),
}

var fromPrevious = slices.Concat([]step{awaitVersion("3.7")}, replaceAll(Detcd))

func replaceAll(to Program) []step {
	return []step{replace(0, to), replace(1, to), replace(2, to)}
}
