package move

import (
	"context"
	"errors"
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/process"
)

// Those who are made by hand while a member writes on are called so, with this password.
const late = "late"

type person struct{ name, password string }

// root may do everything where authentication is on.
var root = person{"root", "secret"}

// visitors try to log in. Some have other passwords, or none.
var visitors = []person{
	root, {"reader", "r"}, {"reader", "wrong"}, {"writer", "w"}, {"writer", "new"}, {"idle", "i"}, {"by-certificate", "x"}, {"gone", "g"},
}

// access is all that a member knows of users and roles, and what it makes of them.
type access struct {
	Enabled  bool                   `json:"enabled"`
	Revision uint64                 `json:"revision"`
	Users    map[string][]string    `json:"users"` // their roles
	Roles    map[string][][3]string `json:"roles"` // each permission: kind, key and end of the range
	Visits   []string               `json:"visits,omitempty"`
}

func (a *access) count() int { return 2 + len(a.Users) + len(a.Roles) + len(a.Visits) }

// users makes users and roles of every kind.
func users(ctx context.Context, m *maker) error {
	c := m.client
	return errors.Join(
		failure(c.RoleAdd(ctx, "root")),
		failure(c.UserAdd(ctx, root.name, root.password)),
		failure(c.UserGrantRole(ctx, root.name, "root")),
		failure(c.RoleAdd(ctx, "reader")),
		failure(c.RoleGrantPermission(ctx, "reader", "key-1", "key-3", clientv3.PermissionType(clientv3.PermRead))),
		failure(c.RoleGrantPermission(ctx, "reader", "key-3", "key-5", clientv3.PermissionType(clientv3.PermRead))),
		failure(c.RoleGrantPermission(ctx, "reader", "key-6", "", clientv3.PermissionType(clientv3.PermRead))),
		failure(c.RoleRevokePermission(ctx, "reader", "key-6", "")),
		failure(c.RoleAdd(ctx, "writer")),
		failure(c.RoleGrantPermission(ctx, "writer", "key-", "\x00", clientv3.PermissionType(clientv3.PermWrite))),
		failure(c.RoleGrantPermission(ctx, "writer", "key-2", "", clientv3.PermissionType(clientv3.PermReadWrite))),
		failure(c.RoleAdd(ctx, "forgotten")),
		failure(c.UserAdd(ctx, "reader", "r")),
		failure(c.UserGrantRole(ctx, "reader", "reader")),
		failure(c.UserAdd(ctx, "writer", "w")),
		failure(c.UserGrantRole(ctx, "writer", "writer")),
		failure(c.UserGrantRole(ctx, "writer", "forgotten")),
		failure(c.RoleDelete(ctx, "forgotten")),
		failure(c.UserAdd(ctx, "idle", "i")),
		failure(c.UserAddWithOptions(ctx, "by-certificate", "", &clientv3.UserAddOptions{NoPassword: true})),
		failure(c.UserGrantRole(ctx, "by-certificate", "reader")),
		failure(c.UserAdd(ctx, "gone", "g")),
		failure(c.UserDelete(ctx, "gone")),
	)
}

// guard switches authentication on. What follows is asked for by root, but for some puts, one of which is refused when it is applied.
func guard(ctx context.Context, m *maker) error {
	if _, err := m.client.AuthEnable(ctx); err != nil {
		return err
	}
	m.client.Close()
	var err error
	if m.client, err = dialAs(m.member, root); err != nil {
		return err
	}
	if _, err := m.client.UserChangePassword(ctx, "writer", "new"); err != nil {
		return err
	}
	writer, err := dialAs(m.member, person{"writer", "new"})
	if err != nil {
		return err
	}
	defer writer.Close()
	if _, err := writer.Put(ctx, "key-2", "by its writer"); err != nil {
		return err
	}
	if _, err := writer.Put(ctx, "another", "by a stranger"); err == nil || !strings.Contains(err.Error(), "permission denied") {
		return fmt.Errorf("a put without the right to it: %v", err)
	}
	return nil
}

func unguard(ctx context.Context, m *maker) error { return failure(m.client.AuthDisable(ctx)) }

func longName(ctx context.Context, m *maker) error {
	return failure(m.client.UserAdd(ctx, strings.Repeat("u", 600), "x"))
}

// addLate adds a user who may read.
func addLate(ctx context.Context, client *clientv3.Client, by *process.Member) error {
	name := late + "-" + by.Name
	if _, err := client.UserAdd(ctx, name, late); err != nil {
		return err
	}
	return failure(client.UserGrantRole(ctx, name, "reader"))
}

func dialAs(member *process.Member, who person) (*clientv3.Client, error) {
	config := configOf(member)
	config.Username, config.Password = who.name, who.password
	return clientv3.New(config)
}

// lookAtAccess asks for users and roles, and lets everybody log in and try what they may.
func lookAtAccess(ctx context.Context, client *clientv3.Client, member *process.Member) (*access, error) {
	status, err := client.AuthStatus(ctx)
	if err != nil {
		return nil, fmt.Errorf("whether authentication is on: %w", err)
	}
	found := &access{Enabled: status.Enabled, Revision: status.AuthRevision, Users: map[string][]string{}, Roles: map[string][][3]string{}}
	roles, err := client.RoleList(ctx)
	if err != nil {
		return nil, fmt.Errorf("roles: %w", err)
	}
	for _, name := range roles.Roles {
		role, err := client.RoleGet(ctx, name)
		if err != nil {
			return nil, fmt.Errorf("role %s: %w", name, err)
		}
		found.Roles[name] = [][3]string{}
		for _, permission := range role.Perm {
			found.Roles[name] = append(found.Roles[name],
				[3]string{permission.PermType.String(), string(permission.Key), string(permission.RangeEnd)})
		}
	}
	users, err := client.UserList(ctx)
	if err != nil {
		return nil, fmt.Errorf("users: %w", err)
	}
	if len(users.Users) == 0 {
		return found, nil
	}
	trying := visitors
	for _, name := range users.Users {
		user, err := client.UserGet(ctx, name)
		if err != nil {
			return nil, fmt.Errorf("user %s: %w", name, err)
		}
		found.Users[name] = append([]string{}, user.Roles...)
		if strings.HasPrefix(name, late) {
			trying = append(trying[:len(trying):len(trying)], person{name, late})
		}
	}
	for _, who := range trying {
		found.Visits = append(found.Visits, fmt.Sprintf("%s with %q: %s", who.name, who.password, visit(ctx, member, who)))
	}
	return found, nil
}

// visit is what comes of a login, and of reads and writes that change nothing.
func visit(ctx context.Context, member *process.Member, who person) string {
	client, err := dialAs(member, who)
	if err != nil {
		return err.Error()
	}
	defer client.Close()
	var told []string
	for _, try := range []struct {
		what string
		err  error
	}{
		{"reads key-1", failure(client.Get(ctx, "key-1"))},
		{"reads two ranges as one", failure(client.Get(ctx, "key-1", clientv3.WithRange("key-5")))},
		{"reads key-6", failure(client.Get(ctx, "key-6"))},
		{"reads all", failure(client.Get(ctx, "\x00", clientv3.WithFromKey()))},
		{"writes key-nobody", failure(client.Delete(ctx, "key-nobody"))},
		{"writes all from zz on, where nothing is", failure(client.Delete(ctx, "zz", clientv3.WithFromKey()))},
		{"is told what was there", failure(client.Delete(ctx, "key-nobody", clientv3.WithPrevKV()))},
		{"lists users", failure(client.UserList(ctx))},
	} {
		answer := "yes"
		if try.err != nil {
			answer = try.err.Error()
		}
		told = append(told, try.what+": "+answer)
	}
	return strings.Join(told, "; ")
}

func failure[T any](_ T, err error) error { return err }
