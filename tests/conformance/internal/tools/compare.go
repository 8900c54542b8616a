package tools

import (
	"fmt"
	"regexp"
	"strings"
)

type result struct {
	exit           int // -1 if killed by a signal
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

// mask hides output that inherently differs. It applies only to the cases that pass it.
type mask func(string) string

func hide(pattern, replacement string) mask {
	compiled := regexp.MustCompile(pattern)
	return func(text string) string { return compiled.ReplaceAllString(text, replacement) }
}

var (
	times       = hide(`\b\d+(\.\d+)?(µs|ms|s)\b`, "TIME")
	widths      = hide(`( ) +|(-)-+|(─)─+`, "$1$2$3") // column widths of a table with a masked cell
	remaining   = hide(`(remaining\(|"ttl":|"TTL" : )[89]\d{3}`, "${1}SECONDS")
	freshLease  = hide(`(lease |"ID" ?: ?|"[Ll]ease" ?: ?|queue/)(\d{15,19}|[0-9a-f]{13,16})\b`, "${1}ID")
	freshKey    = hide(`"cXVldWUv[^"]+"`, "KEY") // queue/ and a lease, in base64
	alarmGap    = hide(` +alarm:`, " alarm:")    // Go's protobuf prints one or two spaces, depending on the build
	freshMember = hide(`(Member )[ 0-9a-f]{16}`, "${1}ID")
)

// runBoth runs a shell line on each side in turn. finish drives the job to completion.
func (s *harness) runBoth(line string, finish func(*job) result) (theirs, ours result) {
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

func (s *harness) recordCase(passes bool, line string, theirs, ours result) {
	s.record(passes, "%s\netcd's: %v\nours:   %v", line, theirs, ours)
}

// each runs every line of text as a case.
func (s *harness) each(text string, passes func(theirs, ours result) bool) {
	for line := range strings.Lines(strings.TrimSpace(text)) {
		line = strings.TrimSpace(line)
		theirs, ours := s.runBoth(line, (*job).wait)
		s.recordCase(passes(theirs, ours), line, theirs, ours)
	}
}

// ok runs cases that must succeed.
func (s *harness) ok(text string, masks ...mask) {
	s.each(text, func(theirs, ours result) bool { return theirs.exit == 0 && agree(theirs, ours, masks...) })
}

// fails runs cases that must fail with the same error message.
func (s *harness) fails(text string, masks ...mask) {
	s.each(text, func(theirs, ours result) bool { return theirs.exit > 0 && agree(theirs, ours, masks...) })
}

// failsLocally runs cases where the tool itself detects the error, so the message may differ.
func (s *harness) failsLocally(text string) {
	s.each(text, func(theirs, ours result) bool {
		return theirs.exit > 0 && theirs.exit == ours.exit && theirs.stdout == ours.stdout && ours.errors() != ""
	})
}

// longRunning runs a case that continues until finish stops it.
func (s *harness) longRunning(line string, finish func(*job) result, masks ...mask) {
	theirs, ours := s.runBoth("exec "+line, finish)
	s.recordCase(agree(theirs, ours, masks...), line, theirs, ours)
}

// Sets of output formats. A trailing + adds --hex.
const (
	textFormats    = "simple fields json table"
	allFormats     = textFormats + " protobuf"
	hexTextFormats = textFormats + " simple+ fields+ json+"
	allHexFormats  = hexTextFormats + " protobuf"
)

// inFormats runs the cases once per format, replacing %w with the format's flags. A format may be unsupported.
func (s *harness) inFormats(formats, text string, masks ...mask) {
	for format := range strings.FieldsSeq(formats) {
		s.each(strings.ReplaceAll(text, "%w", "-w "+strings.Replace(format, "+", " --hex", 1)), func(theirs, ours result) bool {
			unsupported := format != "simple" && strings.Contains(theirs.errors(), "not supported as output format")
			return (theirs.exit == 0 || unsupported) && agree(theirs, ours, masks...)
		})
	}
}

// differs runs an intentional difference: our tool must exit with this code, and its stdout followed by its stderr must
// match the pattern.
func (s *harness) differs(cause reason, line string, exit int, pattern string) {
	theirs, ours := s.runBoth(line, (*job).wait)
	isPinned := ours.exit == exit && regexp.MustCompile(pattern).MatchString(ours.stdout+ours.stderr)
	s.recordCase(isPinned && !agree(theirs, ours), fmt.Sprintf("%s\nmust differ, with exit %d and %q: %s", line, exit, pattern, cause), theirs, ours)
}
