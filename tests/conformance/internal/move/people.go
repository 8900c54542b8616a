package move

import (
	"context"
	"errors"
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/process"
)

// lateUser is the name prefix and the password of the users that writeMore adds.
const lateUser = "late"

type credentials struct{ name, password string }

// root has all permissions when authentication is enabled.
var root = credentials{"root", "secret"}

// loginAttempts are the credentials to try. Some are wrong, or belong to users without a password.
var loginAttempts = []credentials{
	root, {"reader", "r"}, {"reader", "wrong"}, {"writer", "w"}, {"writer", "new"}, {"idle", "i"}, {"by-certificate", "x"}, {"gone", "g"},
}

// authState is a member's users and roles, and the results of probing their permissions.
type authState struct {
	Enabled  bool                   `json:"enabled"`
	Revision uint64                 `json:"revision"`
	Users    map[string][]string    `json:"users"` // their roles
	Roles    map[string][][3]string `json:"roles"` // each permission: type, key and range end
	Probes   []string               `json:"visits,omitempty"`
}

func (a *authState) count() int { return 2 + len(a.Users) + len(a.Roles) + len(a.Probes) }

// users creates users and roles of every kind.
func users(ctx context.Context, m *builder) error {
	c := m.client
	return errors.Join(
		errorOf(c.RoleAdd(ctx, "root")),
		errorOf(c.UserAdd(ctx, root.name, root.password)),
		errorOf(c.UserGrantRole(ctx, root.name, "root")),
		errorOf(c.RoleAdd(ctx, "reader")),
		errorOf(c.RoleGrantPermission(ctx, "reader", "key-1", "key-3", clientv3.PermissionType(clientv3.PermRead))),
		errorOf(c.RoleGrantPermission(ctx, "reader", "key-3", "key-5", clientv3.PermissionType(clientv3.PermRead))),
		errorOf(c.RoleGrantPermission(ctx, "reader", "key-6", "", clientv3.PermissionType(clientv3.PermRead))),
		errorOf(c.RoleRevokePermission(ctx, "reader", "key-6", "")),
		errorOf(c.RoleAdd(ctx, "writer")),
		errorOf(c.RoleGrantPermission(ctx, "writer", "key-", "\x00", clientv3.PermissionType(clientv3.PermWrite))),
		errorOf(c.RoleGrantPermission(ctx, "writer", "key-2", "", clientv3.PermissionType(clientv3.PermReadWrite))),
		errorOf(c.RoleAdd(ctx, "forgotten")),
		errorOf(c.UserAdd(ctx, "reader", "r")),
		errorOf(c.UserGrantRole(ctx, "reader", "reader")),
		errorOf(c.UserAdd(ctx, "writer", "w")),
		errorOf(c.UserGrantRole(ctx, "writer", "writer")),
		errorOf(c.UserGrantRole(ctx, "writer", "forgotten")),
		errorOf(c.RoleDelete(ctx, "forgotten")),
		errorOf(c.UserAdd(ctx, "idle", "i")),
		errorOf(c.UserAddWithOptions(ctx, "by-certificate", "", &clientv3.UserAddOptions{NoPassword: true})),
		errorOf(c.UserGrantRole(ctx, "by-certificate", "reader")),
		errorOf(c.UserAdd(ctx, "gone", "g")),
		errorOf(c.UserDelete(ctx, "gone")),
	)
}

// enableAuth enables authentication. Later requests come from root, except for two puts, one of which is denied at
// apply time.
func enableAuth(ctx context.Context, m *builder) error {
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
	writer, err := dialAs(m.member, credentials{"writer", "new"})
	if err != nil {
		return err
	}
	defer writer.Close()
	if _, err := writer.Put(ctx, "key-2", "by its writer"); err != nil {
		return err
	}
	if _, err := writer.Put(ctx, "another", "by a stranger"); err == nil || !strings.Contains(err.Error(), "permission denied") {
		return fmt.Errorf("put without permission: got %v, want permission denied", err)
	}
	return nil
}

func disableAuth(ctx context.Context, m *builder) error { return errorOf(m.client.AuthDisable(ctx)) }

func longName(ctx context.Context, m *builder) error {
	return errorOf(m.client.UserAdd(ctx, strings.Repeat("u", 600), "x"))
}

// addLateUser adds a user with the reader role.
func addLateUser(ctx context.Context, client *clientv3.Client, by *process.Member) error {
	name := lateUser + "-" + by.Name
	if _, err := client.UserAdd(ctx, name, lateUser); err != nil {
		return err
	}
	return errorOf(client.UserGrantRole(ctx, name, "reader"))
}

func dialAs(member *process.Member, login credentials) (*clientv3.Client, error) {
	config := configOf(member)
	config.Username, config.Password = login.name, login.password
	return clientv3.New(config)
}

// readAuthState reads the users and roles, then logs in as each user and probes its permissions.
func readAuthState(ctx context.Context, client *clientv3.Client, member *process.Member) (*authState, error) {
	status, err := client.AuthStatus(ctx)
	if err != nil {
		return nil, fmt.Errorf("auth status: %w", err)
	}
	found := &authState{Enabled: status.Enabled, Revision: status.AuthRevision, Users: map[string][]string{}, Roles: map[string][][3]string{}}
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
	attempts := loginAttempts
	for _, name := range users.Users {
		user, err := client.UserGet(ctx, name)
		if err != nil {
			return nil, fmt.Errorf("user %s: %w", name, err)
		}
		found.Users[name] = append([]string{}, user.Roles...)
		if strings.HasPrefix(name, lateUser) {
			attempts = append(attempts[:len(attempts):len(attempts)], credentials{name, lateUser})
		}
	}
	for _, login := range attempts {
		found.Probes = append(found.Probes, fmt.Sprintf("%s with %q: %s", login.name, login.password, probeAccess(ctx, member, login)))
	}
	return found, nil
}

// probeAccess returns the results of a login, and of reads and writes that change nothing.
func probeAccess(ctx context.Context, member *process.Member, login credentials) string {
	client, err := dialAs(member, login)
	if err != nil {
		return err.Error()
	}
	defer client.Close()
	var results []string
	for _, try := range []struct {
		what string
		err  error
	}{
		{"reads key-1", errorOf(client.Get(ctx, "key-1"))},
		{"reads two ranges as one", errorOf(client.Get(ctx, "key-1", clientv3.WithRange("key-5")))},
		{"reads key-6", errorOf(client.Get(ctx, "key-6"))},
		{"reads all", errorOf(client.Get(ctx, "\x00", clientv3.WithFromKey()))},
		{"writes key-nobody", errorOf(client.Delete(ctx, "key-nobody"))},
		{"writes the empty range from zz", errorOf(client.Delete(ctx, "zz", clientv3.WithFromKey()))},
		{"deletes with PrevKV", errorOf(client.Delete(ctx, "key-nobody", clientv3.WithPrevKV()))},
		{"lists users", errorOf(client.UserList(ctx))},
	} {
		result := "yes"
		if try.err != nil {
			result = try.err.Error()
		}
		results = append(results, try.what+": "+result)
	}
	return strings.Join(results, "; ")
}

func errorOf[T any](_ T, err error) error { return err }
