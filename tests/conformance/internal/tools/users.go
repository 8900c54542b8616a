package tools

import (
	"fmt"
	"path/filepath"

	"detcd.io/conformance/internal/certificates"
)

func users(s *harness) {
	s.startServers(s.Detcd, nil)
	s.fill()
	s.fails(`ctl auth enable`)
	s.inFormats(allFormats, `
		ctl role add r %w
		ctl role grant-permission r readwrite é --prefix %w
		ctl role get r %w
		ctl role list %w
		ctl user add u:pw %w
		ctl user grant-role u r %w
		ctl user get u %w
		ctl user list %w
		ctl user passwd u --interactive=false %w <<< new
		ctl user revoke-role u r %w
		ctl user delete u %w
		ctl role revoke-permission r é --prefix %w
		ctl role delete r %w
		ctl auth status %w`)
	s.ok(`
		ctl user add root --new-user-password secret
		ctl user add ann --interactive=false <<< p:w
		ctl user add nobody --no-password
		ctl role add r; ctl role get r
		ctl role grant-permission r read a
		ctl role grant-permission r WRITE b d
		ctl role grant-permission r readwrite x --from-key
		ctl role grant-permission r read "" --prefix
		ctl role grant-permission r read $'\xff' --prefix
		ctl role get r
		ctl role get r --hex
		ctl role get r -w json
		ctl user grant-role ann r; ctl user get ann --detail
		ctl role revoke-permission r b d
		ctl role revoke-permission r x --from-key
		ctl role revoke-permission r "" --prefix
		ctl auth enable
		ctl auth status --user root:secret
		ctl user get root --detail --user root:secret
		ctl get a --user ann:p:w
		ctl get a --user ann --password p:w
		ETCDCTL_USER=ann ETCDCTL_PASSWORD=p:w ctl get a`)
	s.ok(`ctl endpoint health --user root:secret`, times)
	for _, side := range s.sides() {
		side.variables["TOKEN"] = must(side.client.Authenticate(s.ctx, "root", "secret")).Token
	}
	s.ok(`
		ctl put b v --lease abc --auth-jwt-token $TOKEN
		ETCDCTL_AUTH_JWT_TOKEN=$TOKEN ctl get b`)
	s.fails(`
		ctl get a
		ctl get a --user ann:wrong
		ctl get a --user nobody:x
		ctl get a --auth-jwt-token wrong
		ctl put a v --user ann:p:w
		ctl watch b --user ann:p:w
		ctl lock queue --user ann:p:w
		ctl user list --user ann:p:w
		ctl snapshot save backup --user ann:p:w
		ctl lease revoke abc --user ann:p:w
		ctl auth disable --user ann:p:w
		ctl user delete root --user root:secret`)
	s.fails(`ctl defrag --user ann:p:w`, times)
	s.differs(keepAliveFails, `ctl lease keep-alive abc --user ann:p:w`, 2, `^Error: .*permission denied`)
	s.ok(`
		ctl auth disable --user root:secret
		ctl get a --user ann:wrong
		ctl role revoke-permission r a
		ctl user revoke-role root root`)
	s.fails(`
		ctl user add ann:pw
		ctl user get none
		ctl user grant-role ann none
		ctl user revoke-role ann none
		ctl role add r
		ctl role add ""
		ctl role delete none
		ctl role grant-permission r read z a
		ctl role revoke-permission r none`)
	s.failsLocally(`
		ctl user add
		ctl user add :pw
		ctl user grant-role ann
		ctl role grant-permission r fly a
		ctl role grant-permission r read a b --prefix
		ctl role grant-permission r read a --prefix --from-key`)
	s.differs(existingRoot, `ctl auth enable`, 0, `^Authentication Enabled\n$`)
}

// authority creates certificates in $TLS and sets $SECURE to the client flags that use them.
func (s *harness) authority() *certificates.Authority {
	dir := filepath.Join(s.dir, "tls")
	s.set("TLS", dir)
	s.set("SECURE", fmt.Sprintf("--cacert %[1]s/authority.pem --cert %[1]s/server.pem --key %[1]s/server.key", dir))
	return must(certificates.New(dir))
}

func secure(s *harness) {
	authority := s.authority()
	for _, binary := range []string{s.Etcd, s.Detcd} {
		s.startServers(binary, authority)
		s.ok(`
			ctl put a 1 --cacert $TLS/authority.pem --cert $TLS/server.pem --key $TLS/server.key
			ctl get a --endpoints https://$ENDPOINT $SECURE
			ctl get a --insecure-skip-tls-verify --insecure-transport=false --cert $TLS/server.pem --key $TLS/server.key
			ETCDCTL_CACERT=$TLS/authority.pem ETCDCTL_CERT=$TLS/server.pem ETCDCTL_KEY=$TLS/server.key ctl get a
			SSL_CERT_FILE=$TLS/authority.pem ctl get a --cert $TLS/server.pem --key $TLS/server.key`)
	}
	s.failsLocally(`
		ctl get a --cacert missing
		ctl get a --cacert ""
		ctl get a --cert $TLS/server.pem
		ctl get a --cert $TLS/authority.pem --key $TLS/server.key`)
	s.failsLocally(`ctl get a` + shortTimeouts)
	s.failsLocally(`ctl get a --cacert $TLS/authority.pem` + shortTimeouts)
	s.failsLocally(`ctl get a --cert $TLS/server.pem --key $TLS/server.key` + shortTimeouts)
}
