package upgrade

import "slices"

// story is a cluster's way through programs.
type story struct {
	name  string
	from  Program
	steps []step
	// isSecured gives it TLS and users.
	isSecured bool
	// bySnapshot keeps so little log that a member which comes back needs the leader's whole store.
	bySnapshot bool
}

var stories = []story{
	{name: "3.7", from: Etcd37, steps: slices.Concat(from37, all(Detcd))},
	{name: "3.7-snapshots", from: Etcd37, steps: from37, bySnapshot: true},
	{name: "3.6", from: Etcd36, steps: slices.Concat(from36, upAgain)},
	{name: "3.6-snapshots", from: Etcd36, steps: from36, bySnapshot: true},
	{name: "3.6-secured", from: Etcd36, steps: from36, isSecured: true},
	{name: "3.6-given-up", from: Etcd36, steps: givenUp},
	{name: "previous", from: Previous, steps: fromPrevious},
	{name: "previous-snapshots", from: Previous, steps: fromPrevious, bySnapshot: true, isSecured: true},
}

var from37 = slices.Concat([]step{speaks("3.7")}, all(Detcd), all(Etcd37))

var from36 = slices.Concat(
	[]step{speaks("3.6")},
	all(Detcd),
	[]step{speaks("3.7"), downgrade("validate", "3.6"), downgrade("enable", "3.6"), speaks("3.6")},
	all(Etcd36),
	[]step{downgradeIsOver},
)

var upAgain = append(all(Detcd), speaks("3.7"))

// givenUp turns back wherever an operator may.
var givenUp = []step{
	// While one member of 3.6 is left, the way back needs no downgrade.
	speaks("3.6"), exchange(0, Detcd), exchange(1, Detcd), speaks("3.6"), exchange(0, Etcd36),
	exchange(0, Detcd), exchange(2, Detcd), speaks("3.7"),
	// Before any member went down.
	downgrade("enable", "3.6"), speaks("3.6"), downgrade("cancel"), downgradeIsOver, speaks("3.7"),
	// After one did.
	downgrade("enable", "3.6"), speaks("3.6"), exchange(1, Etcd36),
	downgrade("cancel"), downgradeIsOver, speaks("3.6"), exchange(1, Detcd), speaks("3.7"),
}

var fromPrevious = slices.Concat([]step{speaks("3.7")}, all(Detcd))

func all(to Program) []step {
	return []step{exchange(0, to), exchange(1, to), exchange(2, to)}
}
