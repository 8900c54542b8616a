package preflight

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const workers, password = 128, "password"

// traffic comes from root, and from a user who may write only some of the keys.
type traffic struct{ root, user *clientv3.Client }

func failure[T any](_ T, err error) error { return err }

func enableAuth(ctx context.Context, client *clientv3.Client) (err error) {
	for _, name := range []string{"root", "user"} {
		err = errors.Join(err, failure(client.UserAdd(ctx, name, password)), failure(client.RoleAdd(ctx, name)),
			failure(client.UserGrantRole(ctx, name, name)))
	}
	return errors.Join(err, failure(client.RoleGrantPermission(ctx, "user", "key/", "key/8", clientv3.PermissionType(clientv3.PermReadWrite))),
		failure(client.AuthEnable(ctx)))
}

func (t traffic) until(ctx context.Context, revision int64) error {
	var group sync.WaitGroup
	errs := make([]error, workers)
	for worker := range workers {
		group.Go(func() {
			random := rand.New(rand.NewPCG(uint64(worker), uint64(revision)))
			for reached := int64(0); reached < revision && errs[worker] == nil; {
				response, err := t.root.Put(ctx, key(random), strings.Repeat("value", random.IntN(30)))
				if err == nil {
					reached = response.Header.Revision
					err = t.step(ctx, random)
				}
				// Rejected requests are in the WAL too.
				if rejected := (rpctypes.EtcdError{}); !errors.As(err, &rejected) {
					errs[worker] = err
				}
			}
		})
	}
	group.Wait()
	return errors.Join(errs...)
}

func key(random *rand.Rand) string { return fmt.Sprintf("key/%04d", random.IntN(10_000)) }

func (t traffic) step(ctx context.Context, random *rand.Rand) error {
	client, name := []*clientv3.Client{t.root, t.user}[random.IntN(2)], fmt.Sprint("name", random.IntN(20))
	a, b := key(random), key(random)
	switch draw := random.IntN(1000); {
	case draw < 1:
		return errors.Join(failure(t.root.UserAdd(ctx, name, password)), failure(t.root.RoleAdd(ctx, name)),
			failure(t.root.UserGrantRole(ctx, name, name)), failure(t.root.RoleGrantPermission(ctx, name, a, "", 1)))
	case draw < 2:
		return errors.Join(failure(t.root.UserChangePassword(ctx, name, a)), failure(t.root.RoleDelete(ctx, name)))
	case draw < 30:
		lease, err := client.Grant(ctx, []int64{1, 3, 3600}[draw%3])
		if err == nil {
			err = failure(client.Txn(ctx).Then(clientv3.OpPut(a, "", clientv3.WithLease(lease.ID)), clientv3.OpPut(b, b, clientv3.WithLease(lease.ID))).Commit())
		}
		if err == nil && draw%2 == 0 {
			err = failure(client.Revoke(ctx, lease.ID))
		}
		return err
	case draw < 50:
		return failure(client.Delete(ctx, a[:len(a)-1], clientv3.WithPrefix()))
	case draw < 150:
		return failure(client.Delete(ctx, a, clientv3.WithPrevKV()))
	case draw < 200:
		return failure(client.Put(ctx, a, strings.Repeat(b, 100), clientv3.WithIgnoreLease()))
	default:
		nested := clientv3.OpTxn([]clientv3.Cmp{clientv3.Compare(clientv3.Value(b), ">", "v")},
			[]clientv3.Op{clientv3.OpDelete(b)}, []clientv3.Op{clientv3.OpPut(b, name)})
		return failure(client.Txn(ctx).If(clientv3.Compare(clientv3.Version(a), "<", 3)).
			Then(clientv3.OpPut(a, b)).Else(clientv3.OpGet(a), nested).Commit())
	}
}
