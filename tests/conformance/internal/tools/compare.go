package tools

import (
	"fmt"
	"regexp"
	"strings"
)

type result struct {
	exit           int // -1 by a signal
	stdout, stderr string
}

var (
	errorLine = regexp.MustCompile(`(?m)^(Error: |watch was canceled |Failed to ).*`)
	logLine   = regexp.MustCompile(`(?m)^(\{"level"|\d{4}-\S+\t).*\n`)
)

func (r result) errors() string { return strings.Join(errorLine.FindAllString(r.stderr, -1), "\n") }

func (r result) String() string {
	return fmt.Sprintf("exit %d, stdout %.1500q, stderr %.300q", r.exit, r.stdout, logLine.ReplaceAllString(r.stderr, ""))
}

// mask hides what differs by nature. It holds only for the cases that name it.
type mask func(string) string

func hide(pattern, with string) mask {
	compiled := regexp.MustCompile(pattern)
	return func(text string) string { return compiled.ReplaceAllString(text, with) }
}

var (
	times       = hide(`\b\d+(\.\d+)?(µs|ms|s)\b`, "TIME")
	widths      = hide(`( ) +|(-)-+|(─)─+`, "$1$2$3") // of a table with a masked cell
	remaining   = hide(`(remaining\(|"ttl":|"TTL" : )[89]\d{3}`, "${1}SECONDS")
	freshLease  = hide(`(lease |"ID" ?: ?|"[Ll]ease" ?: ?|queue/)(\d{15,19}|[0-9a-f]{13,16})\b`, "${1}ID")
	freshKey    = hide(`"cXVldWUv[^"]+"`, "KEY") // queue/ and a lease, in base64
	alarmGap    = hide(` +alarm:`, " alarm:")    // Go's protobuf chooses one or two spaces with each build
	freshMember = hide(`(Member )[ 0-9a-f]{16}`, "${1}ID")
)

// play runs a line on one side after the other; `finish` brings it to its end.
func (s *stage) play(line string, finish func(*job) result) (theirs, ours result) {
	s.lines = append(s.lines, line)
	return finish(s.start(s.theirs, line)), finish(s.start(s.ours, line))
}

func agree(theirs, ours result, masks ...mask) bool {
	for _, mask := range masks {
		theirs.stdout, ours.stdout = mask(theirs.stdout), mask(ours.stdout)
		theirs.stderr, ours.stderr = mask(theirs.stderr), mask(ours.stderr)
	}
	return theirs.exit == ours.exit && theirs.stdout == ours.stdout && theirs.errors() == ours.errors()
}

func (s *stage) judge(isGood bool, line string, theirs, ours result) {
	s.verdict(isGood, "%s\netcd's: %v\nours:   %v", line, theirs, ours)
}

// each has a case on every line of a text.
func (s *stage) each(text string, isGood func(theirs, ours result) bool) {
	for line := range strings.Lines(strings.TrimSpace(text)) {
		line = strings.TrimSpace(line)
		theirs, ours := s.play(line, (*job).wait)
		s.judge(isGood(theirs, ours), line, theirs, ours)
	}
}

// ok are cases that succeed.
func (s *stage) ok(text string, masks ...mask) {
	s.each(text, func(theirs, ours result) bool { return theirs.exit == 0 && agree(theirs, ours, masks...) })
}

// fails are cases that fail in the same words.
func (s *stage) fails(text string, masks ...mask) {
	s.each(text, func(theirs, ours result) bool { return theirs.exit > 0 && agree(theirs, ours, masks...) })
}

// wrong are cases that fail for a reason which the tool finds, and tells in its own words.
func (s *stage) wrong(text string) {
	s.each(text, func(theirs, ours result) bool {
		return theirs.exit > 0 && theirs.exit == ours.exit && theirs.stdout == ours.stdout && ours.errors() != ""
	})
}

// during is a case that goes on until `finish` ends it.
func (s *stage) during(line string, finish func(*job) result, masks ...mask) {
	theirs, ours := s.play("exec "+line, finish)
	s.judge(agree(theirs, ours, masks...), line, theirs, ours)
}

// Sets of formats, with + for --hex.
const (
	texts    = "simple fields json table"
	five     = texts + " protobuf"
	hexTexts = texts + " simple+ fields+ json+"
	every    = hexTexts + " protobuf"
)

// in makes the cases of a text in each format, whose flags stand in the place of %w. A format may be refused.
func (s *stage) in(formats, text string, masks ...mask) {
	for format := range strings.FieldsSeq(formats) {
		s.each(strings.ReplaceAll(text, "%w", "-w "+strings.Replace(format, "+", " --hex", 1)), func(theirs, ours result) bool {
			isRefused := format != "simple" && strings.Contains(theirs.errors(), "not supported as output format")
			return (theirs.exit == 0 || isRefused) && agree(theirs, ours, masks...)
		})
	}
}

// differs is a difference on purpose: ours must end with this code, and its stdout and stderr together match the pattern.
func (s *stage) differs(why purpose, line string, exit int, pattern string) {
	theirs, ours := s.play(line, (*job).wait)
	isPinned := ours.exit == exit && regexp.MustCompile(pattern).MatchString(ours.stdout+ours.stderr)
	s.judge(isPinned && !agree(theirs, ours), fmt.Sprintf("%s\nis to differ, with exit %d and %q: %s", line, exit, pattern, why), theirs, ours)
}
