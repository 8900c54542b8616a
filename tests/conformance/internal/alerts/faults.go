package alerts

import "context"

// fault is something that goes wrong, and the alerts that must tell of it.
type fault struct {
	name string
	// clusters are those it is made in, as package ensemble spells them.
	clusters []string
	flags    []string
	make     func(context.Context, *stage) error
	// ours are rules of deploy/monitoring, etcds those of etcd's mixin.
	ours, etcds []string
}

var (
	// eitherKind lets a detcd have the fault under a leader of etcd, and the other way round.
	eitherKind = []string{"dde", "eed"}
	oneDetcd   = []string{"d"}
)

var faults = []fault{
	{name: "none", clusters: []string{"ddd", "eee"}},
	{
		name: "member-down", clusters: eitherKind, make: kill(0),
		ours: []string{"DetcdMemberDown"}, etcds: []string{"etcdMembersDown"},
	},
	{name: "cluster-down", clusters: []string{"dde"}, make: kill(0, 1, 2), ours: []string{"DetcdClusterDown"}},
	{
		name: "no-leader", clusters: eitherKind, make: kill(1, 2),
		ours:  []string{"DetcdNoLeader", "DetcdRequestsFail"},
		etcds: []string{"etcdNoLeader", "etcdInsufficientMembers", "etcdHighNumberOfFailedProposals"},
	},
	{
		name: "leader-changes", clusters: []string{"ddd", "eee"}, make: changeLeaders,
		ours: []string{"DetcdLeaderChangesOften"}, etcds: []string{"etcdHighNumberOfLeaderChanges"},
	},
	{
		name: "slow-disk", clusters: eitherKind, flags: []string{"--metrics=extensive"}, make: slowDisk,
		ours:  []string{"DetcdSlowLog", "DetcdSlowStore"},
		etcds: []string{"etcdHighFsyncDurations", "etcdHighCommitDurations", "etcdGRPCRequestsSlow"},
	},
	{name: "lagging-member", clusters: eitherKind, make: stallDisk, ours: []string{"DetcdMemberLags"}},
	{name: "slow-network", clusters: []string{"dde"}, make: slowNetwork, etcds: []string{"etcdMemberCommunicationSlow"}},
	{
		name: "quota", clusters: []string{"d", "e"}, flags: []string{"--quota-backend-bytes=67108864"}, make: fillStore,
		ours:  []string{"DetcdStoreNearQuota", "DetcdStoreFull", "DetcdRequestsFail"},
		etcds: []string{"etcdDatabaseQuotaLowSpace", "etcdExcessiveDatabaseGrowth", "etcdHighNumberOfFailedGRPCRequests"},
	},
	{name: "full-disk", clusters: oneDetcd, make: fillDisk, ours: []string{"DetcdDiskFull"}},
	{name: "fragmentation", clusters: oneDetcd, make: fragmentStore, etcds: []string{"etcdDatabaseHighFragmentationRatio"}},
	{
		name: "corruption", clusters: []string{"ddd", "eee"}, flags: []string{"--corrupt-check-time=2s"}, make: spoilStore,
		ours: []string{"DetcdMembersDiffer"},
	},
	{name: "crashes", clusters: []string{"d", "e"}, make: crashOften, ours: []string{"DetcdRestartsOften"}},
	{name: "start-without-log", clusters: oneDetcd, make: failStart(hideLog), ours: []string{"DetcdStartsFailed"}},
	{name: "start-without-port", clusters: oneDetcd, make: failStart(takePort), ours: []string{"DetcdStartsFailed"}},
	{name: "certificate-ends", clusters: oneDetcd, make: shortCertificate, ours: []string{"DetcdCertificateEndsSoon"}},
	{name: "certificate-damaged", clusters: oneDetcd, make: damageKey, ours: []string{"DetcdCertificateUnusable"}},
}
