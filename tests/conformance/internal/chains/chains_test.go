package chains

import (
	"crypto/x509"
	"os"
	"strings"
	"testing"
)

func TestShortRSAKeyExceptionIsDocumented(t *testing.T) {
	text, err := os.ReadFile("../../../../docs/reference/compatibility.md")
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(text), "`"+ShortRSAKeys+"`") {
		t.Errorf("docs/reference/compatibility.md does not list `%s`", ShortRSAKeys)
	}
}

// A broken signer would make both sides refuse, and so agree.
func TestEveryKeySignsValidCertificates(t *testing.T) {
	for name := range keys {
		for _, pss := range []bool{false, true} {
			c := (&generator{}).add(2)
			c.templates[0].pss, c.templates[1].key = pss, name
			c.encode()
			if err := c.leaf.CheckSignatureFrom(must(x509.ParseCertificate(c.trusted[0]))); err != nil {
				t.Errorf("%s, PSS %t: %v", name, pss, err)
			}
		}
	}
}
