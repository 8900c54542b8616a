package tools

import "strings"

// briefly is for what can never succeed.
const briefly = ` --dial-timeout 300ms --command-timeout 300ms`

func settings(s *stage) {
	s.twins(s.Detcd, nil)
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
	// The domain is no name, so no resolver is asked.
	s.wrong(`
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
		s.wrong(`ctl ` + command + ` --endpoints $DEAD` + briefly)
	}
	s.fails(`ctl endpoint status -w json --endpoints $DEAD` + briefly)
	s.fails(`ctl defrag --endpoints $DEAD`+briefly, times)
	s.differs(keepAliveFails, `ctl lease keep-alive abc --endpoints $DEAD`+briefly, 2, `Error: `)
	s.differs(ownTexts, `ctl get a --debug 2>&1`, 0, `Range`)
	s.differs(timeoutHolds, `timeout 8 ctl role list --endpoints $DEAD`+briefly, 1, `(?m)^Error: context deadline exceeded`)
	s.differs(surplus, `ctl lease list surplus`, 128, `^Error: .*surplus`)
	s.differs(freeCase, `ctl check perf --load S --prefix a`, 3, `^Error: prefix "a" has keys`)
	for line, beginning := range map[string]string{
		`ctl put a v surplus`: "Warning: ",
		`ctl get a --rev 999`: "Error: etcdserver: mvcc: required revision is a future revision\nHint: ",
	} {
		theirs, ours := s.play(line, (*job).wait)
		s.judge(strings.HasPrefix(ours.stderr, beginning) && !logLine.MatchString(ours.stderr), line, theirs, ours)
	}
}

func usage(s *stage) {
	for _, tool := range []string{"ctl", "utl"} {
		s.differs(ownTexts, tool+` version`, 0, `^detcd`+tool+` version: \S+\nAPI version: 3\.7\n$`)
		s.differs(ownTexts, tool+` --help`, 0, `Usage: `)
		s.differs(ownTexts, tool+` help snapshot`, 0, `Usage: .* snapshot`)
		for _, shell := range []string{"bash", "zsh", "fish", "powershell"} {
			s.differs(ownTexts, tool+` completion `+shell, 0, `detcd`+tool)
		}
		s.differs(missingCommand, tool+` snapshot`, 128, `^Error: `)
	}
	s.differs(ownTexts, `ctl options`, 0, `--endpoints`)
	s.differs(missingCommand, `ctl lease nonsense`, 1, `^Error: .*nonsense`)
	s.differs(oneUsageCode, `utl defrag`, 128, `--data-dir`)
	s.differs(oneUsageCode, `utl hashkv file --nonsense`, 128, `^Error: .*nonsense`)
	s.wrong(`
		ctl nonsense
		ctl get a --nonsense`)
}
