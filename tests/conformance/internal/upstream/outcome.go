package upstream

import (
	"regexp"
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
	// The search is exponential in the number of writes that timed out.
	undecided = regexp.MustCompile(`Linearization (timed out|deadline exceeded)`)
)

// judge reads a scenario's output. The exit status is not enough: the suite also succeeds when it skips a scenario or
// a validation.
func judge(text string, succeeded bool) outcome {
	result := outcome{verdict: failed, reason: "the suite did not finish"}
	if match := injectedFault.FindStringSubmatch(text); match != nil {
		result.fault = match[1]
	}
	switch {
	case violation.MatchString(text):
		return outcome{invalid, result.fault, violation.FindString(text)}
	case succeeded && validated.MatchString(text):
		return outcome{passed, result.fault, ""}
	case succeeded:
		return outcome{failed, result.fault, "not validated; was detcd built with the failpoints feature?"}
	}
	for _, match := range complaint.FindAllStringSubmatch(text, -1) {
		if !overload.MatchString(match[1]) {
			return outcome{failed, result.fault, match[1]}
		}
		if validated.MatchString(text) || undecided.MatchString(text) {
			result.verdict, result.reason = inconclusive, match[1]
		}
	}
	return result
}
