package alerts

import "context"

// fault is a failure to inject, and the alerts that it must raise.
type fault struct {
	name string
	// clusters lists the clusters to inject it into, in the notation of package ensemble.
	clusters []string
	flags    []string
	inject   func(context.Context, *testEnv) error
	// detcdAlerts are rules from deploy/monitoring; etcdAlerts are rules from etcd's mixin.
	detcdAlerts, etcdAlerts []string
}

var (
	// mixedClusters inject the fault into a detcd member under an etcd leader, and vice versa.
	mixedClusters = []string{"dde", "eed"}
	singleDetcd   = []string{"d"}
)

var faults = []fault{
	{name: "none", clusters: []string{"ddd", "eee"}},
	{
		name: "member-down", clusters: mixedClusters, inject: kill(0),
		detcdAlerts: []string{"DetcdMemberDown"}, etcdAlerts: []string{"etcdMembersDown"},
	},
	{name: "cluster-down", clusters: []string{"dde"}, inject: kill(0, 1, 2), detcdAlerts: []string{"DetcdClusterDown"}},
	{
		name: "no-leader", clusters: mixedClusters, inject: kill(1, 2),
		detcdAlerts: []string{"DetcdNoLeader", "DetcdRequestsFail"},
		etcdAlerts:  []string{"etcdNoLeader", "etcdInsufficientMembers", "etcdHighNumberOfFailedProposals"},
	},
	{
		name: "leader-changes", clusters: []string{"ddd", "eee"}, inject: changeLeaders,
		detcdAlerts: []string{"DetcdLeaderChangesOften"}, etcdAlerts: []string{"etcdHighNumberOfLeaderChanges"},
	},
	{
		name: "slow-disk", clusters: mixedClusters, flags: []string{"--metrics=extensive"}, inject: slowDisk,
		detcdAlerts: []string{"DetcdSlowLog", "DetcdSlowStore"},
		etcdAlerts:  []string{"etcdHighFsyncDurations", "etcdHighCommitDurations", "etcdGRPCRequestsSlow"},
	},
	{name: "lagging-member", clusters: mixedClusters, inject: stallDisk, detcdAlerts: []string{"DetcdMemberLags"}},
	{name: "snapshots-fail", clusters: []string{"ddd"}, flags: shortRaftLog, inject: cutSnapshots, detcdAlerts: []string{"DetcdSnapshotsFail"}},
	{name: "snapshots-repeat", clusters: []string{"ddd"}, flags: shortRaftLog, inject: repeatSnapshots, detcdAlerts: []string{"DetcdSnapshotsRepeat"}},
	{name: "sick-member", clusters: []string{"ddd"}, inject: stallDisk, detcdAlerts: []string{"DetcdMemberSick"}},
	{name: "overload", clusters: singleDetcd, inject: floodWithLists, detcdAlerts: []string{"DetcdOverloaded"}},
	{name: "slow-network", clusters: []string{"dde"}, inject: slowNetwork, etcdAlerts: []string{"etcdMemberCommunicationSlow"}},
	{
		name: "quota", clusters: []string{"d", "e"}, flags: []string{"--quota-backend-bytes=67108864"}, inject: fillStore,
		detcdAlerts: []string{"DetcdStoreNearQuota", "DetcdStoreFull", "DetcdRequestsFail"},
		etcdAlerts:  []string{"etcdDatabaseQuotaLowSpace", "etcdExcessiveDatabaseGrowth", "etcdHighNumberOfFailedGRPCRequests"},
	},
	{name: "full-disk", clusters: singleDetcd, inject: fillDisk, detcdAlerts: []string{"DetcdDiskFull"}},
	{name: "fragmentation", clusters: singleDetcd, inject: fragmentStore, etcdAlerts: []string{"etcdDatabaseHighFragmentationRatio"}},
	{
		name: "corruption", clusters: []string{"ddd", "eee"}, flags: []string{"--corrupt-check-time=2s"}, inject: divergeStore,
		detcdAlerts: []string{"DetcdMembersDiffer"},
	},
	{
		name: "role-differs", clusters: []string{"ddd"}, flags: []string{"--store-scrub-interval=2s"}, inject: divergeRole,
		detcdAlerts: []string{"DetcdMetadataDiffers"},
	},
	{
		name: "memory", clusters: singleDetcd, flags: []string{"--memory-limit=256MiB"}, inject: fillMemory,
		detcdAlerts: []string{"DetcdMemoryNearLimit"},
	},
	{name: "store-repair", clusters: []string{"ddd"}, inject: corruptStore, detcdAlerts: []string{"DetcdStoreRepaired"}},
	{
		name: "store-corruption", clusters: singleDetcd, flags: []string{"--snapshot-count=1"}, inject: corruptStore,
		detcdAlerts: []string{"DetcdStoreCorrupt", "DetcdMembersDiffer"},
	},
	{name: "backup-unwritable", clusters: singleDetcd, inject: backUpTo("/dev/null/archive"), detcdAlerts: []string{"DetcdBackupLags", "DetcdBackupSnapshotOld"}},
	{name: "backup-damaged", clusters: singleDetcd, inject: emptyBackupSnapshot, detcdAlerts: []string{"DetcdBackupDamaged"}},
	{name: "backup-ahead", clusters: singleDetcd, inject: rollBackBehindBackup, detcdAlerts: []string{"DetcdBackupAhead"}},
	{name: "backup-unverified", clusters: singleDetcd, inject: backUpTo(""), detcdAlerts: []string{"DetcdBackupUnverified"}},
	{name: "crashes", clusters: []string{"d", "e"}, inject: crashLoop, detcdAlerts: []string{"DetcdRestartsOften"}},
	{name: "start-without-log", clusters: singleDetcd, inject: failStart(hideWAL), detcdAlerts: []string{"DetcdStartsFailed"}},
	{name: "start-without-port", clusters: singleDetcd, inject: failStart(occupyPeerPort), detcdAlerts: []string{"DetcdStartsFailed"}},
	{name: "slow-start", clusters: []string{"ddd"}, inject: startWithoutQuorum, detcdAlerts: []string{"DetcdSlowStart"}},
	{name: "architecture", clusters: singleDetcd, inject: recordUnsupportedStart, detcdAlerts: []string{"DetcdUnsupportedArchitecture"}},
	{name: "certificate-ends", clusters: singleDetcd, inject: expiringCertificate, detcdAlerts: []string{"DetcdCertificateEndsSoon"}},
	{name: "certificate-damaged", clusters: singleDetcd, inject: truncateKey, detcdAlerts: []string{"DetcdCertificateUnusable"}},
}
