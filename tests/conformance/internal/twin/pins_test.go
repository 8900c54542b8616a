package twin

import (
	"regexp"
	"testing"
)

func TestPinIsSelectedByItsNameOrItsException(t *testing.T) {
	drain := pin{name: "sick/drain", exception: "hung-member-is-ready"}
	for expression, want := range map[string]bool{"^sick/": true, "^hung-member-is-ready$": true, "healthy": false} {
		if got := drain.matches(regexp.MustCompile(expression)); got != want {
			t.Errorf("%s: matches is %v, want %v", expression, got, want)
		}
	}
}
