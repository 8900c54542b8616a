package tools

// purpose is the reason for a difference. The cases that name it say what our tool does instead.
//
// Two differences hold everywhere: mistakes that a tool finds itself are told in its own words (see wrong),
// and stderr has hints, warnings and notes, but no log of the client (see settings).
type purpose string

const (
	ownTexts       purpose = "help, version, completion and --debug describe our tools"
	missingCommand purpose = "a missing or unknown subcommand fails, so that a script does not take a typo for success"
	surplus        purpose = "surplus arguments are refused, since they are mostly a mistake in quoting"
	oneUsageCode   purpose = "detcdutl has one exit code for every wrong command line"
	leaseCompare   purpose = "a comparison of leases works, where etcdctl panics"
	leaseProtobuf  purpose = "lease commands print their whole response as protobuf, as other commands do"
	freeCase       purpose = "letter case does not matter in the words that a flag or argument chooses from"
	mirrorPrefix   purpose = "make-mirror keeps the prefix with --rev, as it does without"
	existingRoot   purpose = "auth enable grants the role root also if that exists already"
	keepAliveFails purpose = "a keep-alive that is refused or reaches nobody fails, since the lease may still live"
	noLeaseLeft    purpose = "lock and elect leave no lease behind, and an observer needs none"
	passesOverDead purpose = "a dead endpoint does not keep the others from being asked"
	timeoutHolds   purpose = "a --command-timeout that is given holds for every single request"
	aloneByName    purpose = "a member that is restored without --initial-cluster is alone, whatever its name"
	noTablesAdded  purpose = "defrag, hashkv and migrate add no tables, so a backup still matches its checksum after hashkv"
)
