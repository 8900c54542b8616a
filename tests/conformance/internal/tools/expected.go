package tools

// reason explains an intentional difference. The cases that cite it specify what our tool does instead.
//
// Two differences apply everywhere: errors that a tool detects itself have their own wording (see failsLocally), and
// stderr has hints, warnings and notes, but no client log (see settings).
type reason string

const (
	ownHelpText         reason = "help, version, completion and --debug describe our tools"
	missingCommand      reason = "a missing or unknown subcommand fails, so that a script does not take a typo for success"
	extraArguments      reason = "extra arguments are rejected, because they usually indicate a quoting mistake"
	oneUsageCode        reason = "detcdutl has one exit code for all usage errors"
	leaseCompare        reason = "a lease comparison works, where etcdctl panics"
	leaseProtobuf       reason = "lease commands print their whole response as protobuf, as other commands do"
	caseInsensitive     reason = "enumerated values of flags and arguments are case-insensitive"
	mirrorPrefix        reason = "make-mirror keeps the prefix with --rev, as it does without"
	existingRoot        reason = "auth enable grants the root role even if the role already exists"
	keepAliveFails      reason = "a keep-alive that is rejected or reaches no server fails, because the lease may still exist"
	noLeaseLeft         reason = "lock and elect leave no lease behind, and an observer needs none"
	skipsDeadEndpoint   reason = "a dead endpoint does not prevent requests to the others"
	timeoutPerRequest   reason = "an explicit --command-timeout applies to every request"
	singleMemberRestore reason = "a restore without --initial-cluster creates a single-member cluster, regardless of the name"
	noBucketsAdded      reason = "defrag, hashkv and migrate add no buckets, so a backup still matches its checksum after hashkv"
)
