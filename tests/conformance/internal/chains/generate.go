package chains

import (
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// revokedSerial is in the revocation list.
var revokedSerial = []byte{0, 0xde, 0xad}

// chain is one test case: the certificates that one side presents, and those that the other side trusts.
type chain struct {
	id          int
	description []string
	dimensions  []string
	// From the leaf to the root.
	templates []*template
	// layout changes presented and trusted after they are encoded.
	layout func(*chain)

	presented, trusted [][]byte
	// leaf is nil if Go cannot parse it.
	leaf *x509.Certificate
}

func (c *chain) String() string {
	return fmt.Sprintf("chain %d of length %d (leaf is 0): %s", c.id, len(c.templates), strings.Join(c.description, "; "))
}

func (c *chain) vary(position int, v variation) *chain {
	v.change(c.templates[position])
	c.description = append(c.description, fmt.Sprintf("[%d] %s: %s", position, v.dimension, v.name))
	c.dimensions = append(c.dimensions, v.dimension)
	return c
}

func (c *chain) varies(dimensions ...string) bool {
	return slices.ContainsFunc(c.dimensions, func(one string) bool { return slices.Contains(dimensions, one) })
}

func (c *chain) hasShortRSAKey() bool {
	return slices.ContainsFunc(c.templates, func(t *template) bool { return t.key == "RSA-1024" })
}

func (c *chain) encode() {
	last := len(c.templates) - 1
	for i, t := range c.templates {
		c.presented = append(c.presented, t.encode(c.templates[min(i+1, last)]))
	}
	c.presented, c.trusted = slices.Clone(c.presented[:max(last, 1)]), c.presented[last:]
	if c.layout != nil {
		c.layout(c)
	}
	c.leaf, _ = x509.ParseCertificate(c.presented[0])
}

func (c *chain) trustedPEM() (text []byte) {
	for _, der := range c.trusted {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return text
}

// isTrustable reports whether etcd starts with the chain's trusted certificates.
func (c *chain) isTrustable() bool {
	return !slices.ContainsFunc(c.trusted, func(der []byte) bool {
		_, err := x509.ParseCertificate(der)
		return err != nil
	})
}

// config presents the chain as a client or a server, whatever the other side asks for. One in five uses TLS 1.2.
func (c *chain) config() *tls.Config {
	certificate := &tls.Certificate{Certificate: c.presented, PrivateKey: keys[c.templates[0].key]()}
	config := &tls.Config{
		InsecureSkipVerify:     true,
		SessionTicketsDisabled: true,
		GetCertificate:         func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return certificate, nil },
		GetClientCertificate:   func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return certificate, nil },
	}
	if c.id%5 == 0 {
		config.MaxVersion = tls.VersionTLS12
	}
	return config
}

type generator struct {
	*rand.Rand
	variations variations
	chains     []*chain
}

// add starts a valid chain. One of length 1 is a self-signed leaf that is itself trusted.
func (g *generator) add(length int) *chain {
	c := &chain{id: len(g.chains)}
	for i := range length {
		t := &template{
			version: 3, serial: []byte{1}, organization: fmt.Sprint(c.id, "/", i),
			attributes: [][]byte{attribute(3, text(tagUTF8, "anna"))},
			notBefore:  utcTime(-time.Hour), notAfter: utcTime(24 * time.Hour),
			key: fmt.Sprint("P-256/", i), hash: crypto.SHA256,
		}
		if i == 0 {
			t.set(altNames, false, sequence(dns("localhost"), ip("127.0.0.1")))
		} else {
			t.set(basicConstraints, true, sequence(derTrue))
		}
		c.templates = append(c.templates, t)
	}
	g.chains = append(g.chains, c)
	return c
}

func pick[S ~[]T, T any](g *generator, from S) T { return from[g.IntN(len(from))] }

// generate returns the systematic chains, followed by five times `random` chains that depend on the seed.
func generate(seed uint64, random int) []*chain {
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0)), variations: allVariations()}
	// Every variation as leaf, intermediate CA, root CA, and pinned leaf.
	for _, v := range g.variations {
		for position := range 3 {
			g.add(3).vary(position, v)
		}
		g.add(1).vary(0, v)
	}
	for _, key := range g.variations.of("keys") {
		for _, digest := range g.variations.of("digests") {
			if strings.HasPrefix(key.name, "P-") && !strings.Contains(digest.name, "PSS") || key.name == "RSA-2048" {
				g.add(2).vary(1, key).vary(0, digest)
			}
		}
	}
	for _, l := range layouts {
		for length := 2; length <= 4; length++ {
			g.add(length).arrange(l)
		}
	}
	for range random {
		g.addMixture()
		g.addConstrained()
		g.addPolicies()
		g.addDamaged()
		c := g.add(2 + g.IntN(3)).arrange(pick(g, layouts))
		dimension := pick(g, []string{"version", "basic constraints", "path length", "extended key usage", "serial"})
		c.vary(g.IntN(len(c.templates)), pick(g, g.variations.of(dimension)))
	}
	each(g.chains, (*chain).encode)
	return g.chains
}

func (g *generator) addMixture() {
	c := g.add(1 + g.IntN(4))
	for range 2 + g.IntN(2) {
		if v := pick(g, g.variations); v.dimension != "large keys" {
			c.vary(g.IntN(len(c.templates)), v)
		}
	}
}

// addConstrained puts a name below constraints of the same form.
func (g *generator) addConstrained() {
	c, form := g.add(2+g.IntN(3)), g.IntN(4)
	ca := 1 + g.IntN(len(c.templates)-1)
	constraints := sequence(pick(g, subtrees[form]))
	if g.IntN(3) == 0 {
		constraints = append(constraints, sequence(pick(g, subtrees[form]))...)
	}
	var v variations
	v.addValues("name constraints", nameConstraints, true, sequence(element(pick(g, []byte{permitted, excluded}), constraints)))
	// The other form keeps the leaf valid for localhost.
	local := ip("127.0.0.1")
	if form == 1 {
		local = dns("localhost")
	}
	v.addValues("name forms", altNames, false, sequence(pick(g, sans[form]), local))
	c.vary(ca, v[0]).vary(g.IntN(ca), v[1])
}

func (g *generator) addPolicies() {
	c := g.add(3 + g.IntN(2))
	for position := range len(c.templates) - 1 {
		if g.IntN(8) != 0 {
			c.vary(position, pick(g, g.variations.of("policies")[:5]))
		}
		for range position {
			c.vary(position, pick(g, g.variations.of("policy constraints")))
		}
	}
}

// addDamaged flips one bit of a certificate before it is signed, which tests the parser.
func (g *generator) addDamaged() {
	c := g.add(3)
	position, fraction, bit := g.IntN(3), g.Float64(), g.IntN(8)
	dimension := pick(g, []string{"name forms", "key usage", "extended key usage", "policies", "critical extensions"})
	c.vary(position, pick(g, g.variations.of(dimension)))
	c.vary(position, variation{"damage", fmt.Sprintf("bit %d at %.4f", bit, fraction), func(t *template) {
		t.editSigned = func(der []byte) []byte {
			der[int(fraction*float64(len(der)))] ^= 1 << bit
			return der
		}
	}})
}

// layout decides which certificates are presented and which are trusted.
type layout struct {
	name   string
	change func(*chain)
}

func (c *chain) arrange(l layout) *chain {
	c.layout, c.description = l.change, append(c.description, l.name)
	return c
}

// variant encodes a modified copy of the certificate at a position.
func (c *chain) variant(position int, change func(*template)) []byte {
	variant := *c.templates[position]
	variant.extensions = slices.Clone(variant.extensions)
	change(&variant)
	if position == len(c.templates)-1 {
		return variant.encode(&variant)
	}
	return variant.encode(c.templates[position+1])
}

func expire(t *template) { t.notAfter = utcTime(-time.Minute) }
func rekey(t *template)  { t.key = "P-256/other" }

var layouts = []layout{
	{"the root is presented too", func(c *chain) { c.presented = append(c.presented, c.trusted...) }},
	{"intermediates reversed", func(c *chain) { slices.Reverse(c.presented[1:]) }},
	{"intermediates missing", func(c *chain) { c.presented = c.presented[:1] }},
	{"everything twice", func(c *chain) { c.presented = slices.Repeat(c.presented, 2) }},
	{"garbage appended", func(c *chain) { c.presented = append(c.presented, sequence(derNull)) }},
	{"only the leaf is trusted", func(c *chain) { c.trusted = c.presented[:1] }},
	{"only the last presented certificate is trusted", func(c *chain) { c.trusted = c.presented[len(c.presented)-1:] }},
	{"all are trusted", func(c *chain) { c.trusted = slices.Concat(c.trusted, c.presented[1:]) }},
	{"an expired copy of the root is trusted too", func(c *chain) {
		c.trusted = append([][]byte{c.variant(len(c.templates)-1, expire)}, c.trusted...)
	}},
	{"a rekeyed root is trusted too", func(c *chain) {
		c.trusted = append([][]byte{c.variant(len(c.templates)-1, rekey)}, c.trusted...)
	}},
	{"the root is presented, a rekeyed one is trusted", func(c *chain) {
		c.presented, c.trusted = append(c.presented, c.trusted...), [][]byte{c.variant(len(c.templates)-1, rekey)}
	}},
	{"an expired copy of the issuer comes first", func(c *chain) { c.presented = slices.Insert(c.presented, 1, c.variant(1, expire)) }},
	{"the root is cross-signed by the trusted CA", func(c *chain) {
		root := c.templates[len(c.templates)-1]
		other := *root
		other.organization, other.key = root.organization+"x", "P-256/other"
		c.presented, c.trusted = append(c.presented, c.trusted[0], root.encode(&other)), [][]byte{other.encode(&other)}
	}},
	{"the trusted CA has rolled its key over", func(c *chain) {
		root := c.templates[len(c.templates)-1]
		other := *root
		rekey(&other)
		c.presented, c.trusted = append(c.presented, root.encode(&other)), [][]byte{other.encode(&other)}
	}},
}
