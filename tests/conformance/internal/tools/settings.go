package tools

import "strings"

// shortTimeouts is for commands that can never succeed.
const shortTimeouts = ` --dial-timeout 300ms --command-timeout 300ms`

func settings(s *harness) {
	s.startServers(s.Detcd, nil)
	s.fill()
	s.ok(`
		ctl --endpoints http://$ENDPOINT get a
		ctl get a --endpoints $DEAD,$ENDPOINT
		ctl get a --endpoints $ENDPOINT --endpoints $DEAD
		ctl get a --dial-timeout 1m --command-timeout 1m30s --keepalive-time 20s --keepalive-timeout 0.5m
		ctl get a --max-request-bytes 1000 --max-recv-bytes 1000 --insecure-discovery=false
		ctl get a --debug
		ctl mem l
		ETCDCTL_WRITE_OUT=json ETCDCTL_HEX=true ctl get a
		ETCDCTL_HEX=0 ETCDCTL_USER= ETCDCTL_API=3 ETCDCTL_UNKNOWN=1 ctl get a
		ETCDCTL_DEBUG=true ETCDCTL_KEEPALIVE_TIME=20s ETCDCTL_INSECURE_TRANSPORT=true ETCDCTL_INSECURE_SKIP_TLS_VERIFY=false ctl get a
		ETCDCTL_PREFIX=true ctl get b`)
	// The domain name is invalid, so no DNS query is sent.
	s.failsLocally(`
		ctl get a -w yaml
		ctl get a --dial-timeout 5
		ctl put a 0123456789 --max-request-bytes 5
		ctl get a --max-recv-bytes 5
		ETCDCTL_MAX_REQUEST_BYTES=5 ctl put a 0123456789
		ETCDCTL_MAX_RECV_BYTES=5 ctl get a
		ETCDCTL_HEX=true ctl get a --hex
		ctl get a -d no..name
		ctl get a --discovery-srv no..name --discovery-srv-name one
		ETCDCTL_DISCOVERY_SRV=no..name ETCDCTL_DISCOVERY_SRV_NAME=one ETCDCTL_INSECURE_DISCOVERY=false ctl get a`)
	for _, command := range []string{"get a", "get a --user a:b", "member list", "lease grant 5", "endpoint health", "snapshot save backup"} {
		s.failsLocally(`ctl ` + command + ` --endpoints $DEAD` + shortTimeouts)
	}
	s.fails(`ctl endpoint status -w json --endpoints $DEAD` + shortTimeouts)
	s.fails(`ctl defrag --endpoints $DEAD`+shortTimeouts, times)
	s.differs(keepAliveFails, `ctl lease keep-alive abc --endpoints $DEAD`+shortTimeouts, 2, `Error: `)
	s.differs(ownHelpText, `ctl get a --debug 2>&1`, 0, `Range`)
	s.differs(timeoutPerRequest, `timeout 8 ctl role list --endpoints $DEAD`+shortTimeouts, 1, `(?m)^Error: context deadline exceeded`)
	s.differs(extraArguments, `ctl lease list surplus`, 128, `^Error: .*surplus`)
	s.differs(caseInsensitive, `ctl check perf --load S --prefix a`, 3, `^Error: prefix "a" has keys`)
	for line, wantPrefix := range map[string]string{
		`ctl put a v surplus`: "Warning: ",
		`ctl get a --rev 999`: "Error: etcdserver: mvcc: required revision is a future revision\nHint: ",
	} {
		theirs, ours := s.runBoth(line, (*job).wait)
		s.recordCase(strings.HasPrefix(ours.stderr, wantPrefix) && !logLine.MatchString(ours.stderr), line, theirs, ours)
	}
}

func usage(s *harness) {
	for _, tool := range []string{"ctl", "utl"} {
		s.differs(ownHelpText, tool+` version`, 0, `^detcd`+tool+` version: \S+\nAPI version: 3\.7\n$`)
		s.differs(ownHelpText, tool+` --help`, 0, `Usage: `)
		s.differs(ownHelpText, tool+` help snapshot`, 0, `Usage: .* snapshot`)
		for _, shell := range []string{"bash", "zsh", "fish", "powershell"} {
			s.differs(ownHelpText, tool+` completion `+shell, 0, `detcd`+tool)
		}
		s.differs(missingCommand, tool+` snapshot`, 128, `^Error: `)
	}
	s.differs(ownHelpText, `ctl options`, 0, `--endpoints`)
	s.differs(missingCommand, `ctl lease nonsense`, 1, `^Error: .*nonsense`)
	s.differs(oneUsageCode, `utl defrag`, 128, `--data-dir`)
	s.differs(oneUsageCode, `utl hashkv file --nonsense`, 128, `^Error: .*nonsense`)
	s.failsLocally(`
		ctl nonsense
		ctl get a --nonsense`)
}
