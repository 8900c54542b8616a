package script

import "fmt"

// Keeper is a user with all rights, whom a run leaves as they are: comparisons do by them what they need for themselves.
const (
	Keeper         = "keeper"
	KeeperPassword = "kept"
)

// Root is the user, and the role, that may do everything.
const Root = "root"

// As says in whose name a request is sent. Tokens and certificates differ from server to server and from run to run, so that they are named, not given.
type As struct {
	// Token is a user whose newest token goes with the request. "before NAME" is the one that they had before, "bearer NAME" the newest one in the header that
	// gateways use, and what begins with "=" is a token itself.
	Token string `json:"token,omitempty"`
	// Certificate is the common name in the client's certificate, where there is TLS.
	Certificate string `json:"certificate,omitempty"`
	// User and Password are given to the official client, which gets its tokens by itself.
	User     string `json:"user,omitempty"`
	Password string `json:"password,omitempty"`
}

// String begins with a space, or is empty.
func (a As) String() string {
	var out string
	if a.Token != "" {
		out += fmt.Sprintf(" with token %q", a.Token)
	}
	if a.Certificate != "" {
		out += fmt.Sprintf(" with certificate %q", a.Certificate)
	}
	if a.User != "" {
		out += fmt.Sprintf(" as %q by password %q", a.User, a.Password)
	}
	return out
}
