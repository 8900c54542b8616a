package peers

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

// Run compares the peer ports of both servers, and runs them in mixed clusters.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	var mu sync.Mutex
	record := func(count int, found ...string) {
		mu.Lock()
		defer mu.Unlock()
		passed += count
		differences = append(differences, found...)
	}
	var all sync.WaitGroup
	all.Go(func() {
		same, found := endpoints(ctx, binaries, root)
		record(same, found...)
	})
	for _, kinds := range []string{"eed", "edd"} {
		all.Go(func() {
			dir := filepath.Join(root, kinds)
			steps, err := runMixedCluster(ctx, binaries, kinds, dir)
			record(steps)
			if err == nil {
				err = os.RemoveAll(dir)
			}
			if err != nil {
				record(0, fmt.Sprintf("cluster %s: %v", kinds, err))
			}
		})
	}
	all.Wait()
	return passed, differences
}

func dial(addresses ...string) (*clientv3.Client, error) {
	var endpoints []string
	for _, address := range addresses {
		endpoints = append(endpoints, "http://"+address)
	}
	return clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
}

func endpoints(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	fail := func(err error) (int, []string) { return passed, append(differences, err.Error()) }
	servers, err := pair.Start(binaries, root)
	if err != nil {
		return fail(err)
	}
	defer servers.Remove()
	for _, member := range []*process.Member{servers.Etcd, servers.Detcd} {
		client, err := dial(member.Addr())
		if err != nil {
			return fail(err)
		}
		defer client.Close()
		if _, err := client.Put(ctx, "k", "v"); err != nil {
			return fail(err)
		}
		if _, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: leaseID, TTL: 1000}); err != nil {
			return fail(err)
		}
		if _, err := client.Put(ctx, "lent", "v", clientv3.WithLease(leaseID)); err != nil {
			return fail(err)
		}
	}
	cluster, id, err := identity(servers.Etcd.PeerAddr())
	if err != nil {
		return fail(err)
	}
	all := requests(cluster, strconv.FormatUint(id, 16), id)
	theirs, ours := sendAll(servers.Etcd.PeerAddr(), all, len(all)), sendAll(servers.Detcd.PeerAddr(), all, 1)
	for i, request := range all {
		if etcd, detcd := <-theirs[i], <-ours[i]; etcd == detcd {
			passed++
		} else {
			differences = append(differences, fmt.Sprintf("%s\netcd:  %s\ndetcd: %s", request.name, etcd, detcd))
		}
	}
	return passed, differences
}

// sendAll sends all requests concurrently, because etcd may take five seconds to close a connection. At most
// maxSnapshots snapshot requests are in flight.
func sendAll(address string, all []peerRequest, maxSnapshots int) []chan string {
	responses := make([]chan string, len(all))
	sending := make(chan struct{}, maxSnapshots)
	for i, request := range all {
		responses[i] = make(chan string, 1)
		go func() {
			if strings.HasPrefix(request.line, "POST /raft/snapshot") {
				sending <- struct{}{}
				defer func() { <-sending }()
			}
			responses[i] <- send(address, request)
		}()
	}
	return responses
}

// identity returns a member's cluster ID and member ID.
func identity(address string) (cluster string, id uint64, err error) {
	response, err := http.Get("http://" + address + "/members")
	if err != nil {
		return "", 0, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return "", 0, err
	}
	var members []struct {
		ID uint64 `json:"id"`
	}
	if err := json.Unmarshal(text, &members); err != nil || len(members) == 0 {
		return "", 0, fmt.Errorf("members: %q: %v", text, err)
	}
	return response.Header.Get("X-Etcd-Cluster-ID"), members[0].ID, nil
}
