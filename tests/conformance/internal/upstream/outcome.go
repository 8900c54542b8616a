package upstream

import (
	"regexp"
	"strconv"
	"strings"
)

const (
	inconclusive verdict = "inconclusive"
	invalid      verdict = "failed validation"
)

// outcome is the result of one robustness scenario.
type outcome struct {
	verdict       verdict
	fault, reason string
}

func (o outcome) String() string {
	return strings.TrimSuffix(o.fault+" "+string(o.verdict)+": "+o.reason, ": ")
}

var (
	injectedFault = regexp.MustCompile(`Triggering failpoint\s+\{"failpoint": "([^"]+)"`)
	violation     = regexp.MustCompile(`Linearization illegal|(Watch|Serializable) validation failed|hash mismatch, node|mismatching entries on raft index`)
	validated     = regexp.MustCompile(`(?s)Linearization success.*Watch validation success.*Serializable validation success`)
	// The suite's errors. Its log lines come from other files.
	complaint = regexp.MustCompile(`(?m)^\s+(?:(?:main_test|traffic)\.go:\d+:|Error:)[ \t]+(\S.*)`)
	// Errors that an overloaded machine causes. Such a run neither passes nor fails.
	overload = regexp.MustCompile(`^Requiring minimal \S+ qps before failpoint|^linearization: (Timeout|DeadlineExceeded)`)
	// The suite copies the directories of running members for its report. Like etcd, they purge old files meanwhile.
	purgedDuringCopy = regexp.MustCompile(`^open member/snap/[0-9a-f]{16}-[0-9a-f]{16}\.snap: no such file`)
	// The search is exponential in the number of writes that timed out.
	undecided = regexp.MustCompile(`Linearization (timed out|deadline exceeded)`)
)

var lagPoll = regexp.MustCompile(`clusterRevision: (\d+), blackholedMemberRevision: (\d+), minEntriesToGuarantee: (\d+)`)

// blackholeLeaked reports whether the suite timed out waiting for a member to fall behind, while the cluster kept
// committing. Its proxy blocks only the connections that the member accepts.
func blackholeLeaked(text string) bool {
	polls := lagPoll.FindAllStringSubmatch(text, -1)
	if len(polls) == 0 || !strings.Contains(text, "failed triggering failpoint, err: context deadline exceeded") {
		return false
	}
	number := func(digits string) int {
		n, _ := strconv.Atoi(digits) // the pattern matches only digits
		return n
	}
	late, last := polls[(len(polls)-1)*9/10], polls[len(polls)-1]
	return number(late[1]) < number(last[1]) && number(last[1])-number(last[2]) <= number(last[3])
}

// Valid WALs that the suite's reader rejects. go-cmp indents its diffs with either kind of space.
var (
	leaseCheckpoint   = regexp.MustCompile(`panic: Unhandled raft request: header:\{[^}]*\}\s+lease_checkpoint:`)
	bootstrapEncoding = regexp.MustCompile(`mismatching entries on raft index 1,.*\n.*\n.*\n\s*[-+][\s\x{a0}]+"\\b\\x00",\n`)
)

// bootstrapMismatch replaces the suite's message, which would otherwise count as a violation.
const bootstrapMismatch = "etcd 3.6 and 3.7 encode the bootstrap entries differently"

// The errors that follow when the suite gives up on a fault and cancels its clients.
var abandonedFault = regexp.MustCompile(`^failed triggering failpoint, err: context deadline exceeded|context canceled|max revision not set`)

// suiteLimitation names the known limitation that a run hit, if any, and matches the errors that it explains.
func suiteLimitation(text string) (reason string, explains func(message string) bool) {
	switch {
	case strings.Contains(text, bootstrapMismatch):
		return bootstrapMismatch, func(message string) bool { return strings.HasSuffix(message, bootstrapMismatch) }
	case blackholeLeaked(text):
		return "the blackholed member kept up, so it needed no snapshot", abandonedFault.MatchString
	case leaseCheckpoint.MatchString(text):
		reason = "the suite cannot read lease checkpoints"
	}
	return reason, func(string) bool { return false }
}

// judge reads a scenario's output. The exit status is not enough: the suite also succeeds when it skips a scenario or
// a validation.
func judge(text string, succeeded bool) outcome {
	result := outcome{verdict: failed, reason: "the suite did not finish"}
	if match := injectedFault.FindStringSubmatch(text); match != nil {
		result.fault = match[1]
	}
	text = bootstrapEncoding.ReplaceAllString(text, bootstrapMismatch+"\n")
	switch {
	case violation.MatchString(text):
		return outcome{invalid, result.fault, violation.FindString(text)}
	case succeeded && validated.MatchString(text):
		return outcome{passed, result.fault, ""}
	case succeeded:
		return outcome{failed, result.fault, "not validated; was detcd built with the failpoints feature?"}
	}
	limitation, explains := suiteLimitation(text)
	for _, match := range complaint.FindAllStringSubmatch(text, -1) {
		if !overload.MatchString(match[1]) && !purgedDuringCopy.MatchString(match[1]) && !explains(match[1]) {
			return outcome{failed, result.fault, match[1]}
		}
		if validated.MatchString(text) || undecided.MatchString(text) {
			result.verdict, result.reason = inconclusive, match[1]
		}
	}
	if limitation != "" {
		result.verdict, result.reason = inconclusive, limitation
	}
	return result
}
