package clusters

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// scenario is a sequence of operator requests. The first entry of kinds is the reference cluster.
type scenario struct {
	name  string
	kinds []string
	flags []string
	run   func(context.Context, *recorder) error
}

var scenarios = []scenario{
	{"strict", []string{"eee", "ddd"}, nil, strict},
	{"lax", []string{"eee", "ddd"}, []string{"--strict-reconfig-check=false"}, lax},
	{"learners", []string{"eee", "ddd", "edd"}, []string{"--max-learners=2"}, learners},
	{"learner", []string{"e", "d"}, nil, learner},
	{"leadership", []string{"eee", "ddd", "edd", "dee"}, nil, leadership},
	{"corruption", []string{"eee", "ddd", "edd", "dee"}, []string{"--corrupt-check-time=1s"}, corruption},
	{"corruption-in-compactions", []string{"eee", "ddd", "edd", "dee"}, []string{"--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"}, corruption},
	{"downgrade-of-one", []string{"e", "d"}, nil, downgrade},
	{"downgrade-of-three", []string{"eee", "ddd", "edd", "dee"}, nil, downgrade},
}

// connectedDelay exceeds the time for which peers must be connected to count as active.
const connectedDelay = 5500 * time.Millisecond

func (t *recorder) clusterClient(i int) pb.ClusterClient {
	return pb.NewClusterClient(t.Members[i].Client.ActiveConnection())
}

// add sends MemberAdd to a member. A member validates the request against its local membership, so a linearizable
// MemberList first makes it apply earlier changes.
func (t *recorder) add(ctx context.Context, via int, url string, isLearner bool) {
	_, err := t.clusterClient(via).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	if err != nil {
		t.record(fmt.Sprintf("member list via %d", via), err)
	}
	_, err = t.clusterClient(via).MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: isLearner})
	t.record(fmt.Sprintf("add %s, learner %v, via %d", url, isLearner, via), err)
}

func (t *recorder) id(ctx context.Context, i int) (uint64, error) {
	status, err := t.Members[i].Status(ctx)
	if err != nil {
		return 0, err
	}
	return status.Header.MemberId, nil
}

// strict requests membership changes that would lose quorum, with all members up and with one member down.
func strict(ctx context.Context, t *recorder) error {
	down, err := t.id(ctx, 2)
	if err != nil {
		return err
	}
	time.Sleep(connectedDelay)
	t.Members[2].Kill()
	if err := t.Settle(ctx); err != nil {
		return err
	}
	t.add(ctx, 0, "http://127.0.0.1:9", false)
	t.add(ctx, 0, "http://127.0.0.1:9", true)
	alive, err := t.id(ctx, 1)
	if err != nil {
		return err
	}
	_, err = t.clusterClient(0).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: alive})
	t.record("remove one of the two running members", err)
	_, err = t.clusterClient(0).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: 7})
	t.record("remove an unknown member", err)
	_, err = t.clusterClient(0).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: down})
	t.record("remove the member that is down", err)
	_, err = t.clusterClient(0).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: down})
	t.record("remove it again", err)
	t.add(ctx, 1, "http://127.0.0.1:9", true)
	_, err = t.clusterClient(1).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: alive})
	t.record("promote a voter", err)
	t.add(ctx, 1, "http://127.0.0.1:10", true)
	t.add(ctx, 1, "http://127.0.0.1:10", false)
	t.add(ctx, 0, "http://127.0.0.1:11", false)
	_, err = t.clusterClient(0).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: alive})
	t.record("remove one of two started members", err)
	return nil
}

// lax checks that, without the strict reconfiguration check, a change is accepted even if it loses quorum.
func lax(ctx context.Context, t *recorder) error {
	t.Members[2].Kill()
	if err := t.Settle(ctx); err != nil {
		return err
	}
	t.add(ctx, 0, "http://127.0.0.1:9", false)
	return nil
}

func learners(ctx context.Context, t *recorder) error {
	time.Sleep(connectedDelay)
	for i := range 3 {
		t.add(ctx, i, fmt.Sprintf("http://127.0.0.1:%d", 9+i), true)
	}
	list, err := t.clusterClient(0).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	t.record("list", err, len(list.GetMembers()))
	return nil
}

func (t *recorder) downgrade(ctx context.Context, via int, action pb.DowngradeRequest_DowngradeAction, version string) {
	client := pb.NewMaintenanceClient(t.Members[via].Client.ActiveConnection())
	response, err := client.Downgrade(ctx, &pb.DowngradeRequest{Action: action, Version: version})
	t.record(fmt.Sprintf("%v %q via %d", action, version, via), err, response.GetVersion(), response.GetHeader().GetRevision())
}

const (
	validate = pb.DowngradeRequest_VALIDATE
	enable   = pb.DowngradeRequest_ENABLE
	cancel   = pb.DowngradeRequest_CANCEL
)

// downgrade validates and enables a downgrade, checks that all members report it before and after a restart, and
// cancels it.
func downgrade(ctx context.Context, t *recorder) error {
	last := len(t.Members) - 1
	if err := t.awaitVersions(ctx, "3.7.0", "3.7.0"); err != nil {
		return err
	}
	for _, version := range []string{"", "3", "3.6", "3.6.0", "3.6.99", "v3.6", "3.5", "3.5.0", "3.7", "3.8.0", "4.6", "3.6.0-rc.1", "3.6.0+x", "03.6", "3.6.0.0", "x"} {
		t.downgrade(ctx, last, validate, version)
	}
	t.downgrade(ctx, 0, 7, "3.6")
	t.downgrade(ctx, 0, cancel, "")
	t.downgrade(ctx, 0, enable, "3.5.0")
	t.downgrade(ctx, 0, enable, "now")
	if err := t.recordDowngradeStatus(ctx); err != nil {
		return err
	}
	t.downgrade(ctx, last, enable, "3.6.1")
	t.downgrade(ctx, 0, enable, "3.6.0")
	t.downgrade(ctx, 0, validate, "3.6.0")
	if err := t.awaitVersions(ctx, "3.6.0", "3.6.0"); err != nil {
		return err
	}
	if err := t.recordDowngradeStatus(ctx); err != nil {
		return err
	}
	t.downgrade(ctx, 0, validate, "3.5.0")
	t.downgrade(ctx, 0, enable, "3.6.0")
	t.Members[last].Kill()
	if err := t.Members[last].Restart(); err != nil {
		return err
	}
	if err := t.Settle(ctx); err != nil {
		return err
	}
	if err := t.recordDowngradeStatus(ctx); err != nil {
		return err
	}
	t.downgrade(ctx, last, cancel, "")
	if err := t.awaitVersions(ctx, "3.7.0", "3.7.0"); err != nil {
		return err
	}
	return t.recordDowngradeStatus(ctx)
}

type versions struct {
	Cluster string `json:"etcdcluster"`
	Storage string `json:"storage"`
}

// awaitVersions waits until every member reports these cluster and storage versions.
func (t *recorder) awaitVersions(ctx context.Context, cluster, storage string) error {
	for _, member := range t.Members {
		err := t.until(ctx, "wait for "+member.Name+" to report version "+cluster, func(ctx context.Context) (bool, error) {
			var reported versions
			text, err := get(ctx, member.Addr(), "/version")
			if err == nil {
				err = json.Unmarshal([]byte(text), &reported)
			}
			return reported.Cluster == cluster && reported.Storage == storage, err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// recordDowngradeStatus records each member's downgrade status.
func (t *recorder) recordDowngradeStatus(ctx context.Context) error {
	for i, member := range t.Members {
		status, err := pb.NewMaintenanceClient(member.Client.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
		if err != nil {
			return err
		}
		info := status.GetDowngradeInfo()
		enabled, err := get(ctx, member.PeerAddr(), "/downgrade/enabled")
		t.record(fmt.Sprintf("status of %d", i), err, info.GetEnabled(), info.GetTargetVersion(), status.StorageVersion, status.Version, enabled)
	}
	return nil
}

func get(ctx context.Context, address, path string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+path, nil)
	if err != nil {
		return "", err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	return string(text), err
}
