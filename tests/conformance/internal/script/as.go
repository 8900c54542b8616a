package script

import "fmt"

// Keeper is a user with all permissions that a run never modifies. Comparisons use it for their own requests.
const (
	Keeper         = "keeper"
	KeeperPassword = "kept"
)

// Root is the name of both the superuser and its role.
const Root = "root"

// As is the identity that a request is sent with. Tokens and certificates differ between servers and runs, so As refers
// to them by name.
type As struct {
	// Token names the user whose latest token is sent. "before NAME" selects the previous token, "bearer NAME" sends
	// the latest one in the header that gateways use, and a value that starts with "=" is a literal token.
	Token string `json:"token,omitempty"`
	// Certificate is the common name of the client certificate, if TLS is enabled.
	Certificate string `json:"certificate,omitempty"`
	// User and Password are passed to the official client, which fetches its own tokens.
	User     string `json:"user,omitempty"`
	Password string `json:"password,omitempty"`
}

// String returns a description with a leading space, or "".
func (a As) String() string {
	var out string
	if a.Token != "" {
		out += fmt.Sprintf(" with token %q", a.Token)
	}
	if a.Certificate != "" {
		out += fmt.Sprintf(" with certificate %q", a.Certificate)
	}
	if a.User != "" {
		out += fmt.Sprintf(" as %q with password %q", a.User, a.Password)
	}
	return out
}
