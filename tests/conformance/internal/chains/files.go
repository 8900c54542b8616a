package chains

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"math/big"
	"net"
	"slices"
	"strings"
	"time"
)

// fileSet is the contents of one side's TLS files.
type fileSet struct {
	name                     string
	certificate, key, bundle string
	// exception is the row of docs/reference/compatibility.md by which the verdicts differ.
	exception string
}

func block(label string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der}))
}

func selfSigned(key crypto.Signer) string {
	t := &x509.Certificate{NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	return block("CERTIFICATE", must(x509.CreateCertificate(rand.Reader, t, t, key.Public(), key)))
}

func pkcs8(algorithm, key []byte, rest ...[]byte) []byte {
	return sequence(integer(0), algorithm, element(4, key), slices.Concat(rest...))
}

// keyUsageAttribute is what Windows adds to an exported key.
var keyUsageAttribute = element(0xA0, sequence(oid(2, 5, 29, 15), element(0x31, element(3, []byte{0, 0x80}))))

// ecEncodings uses a scalar with a leading zero, which some encoders strip.
func ecEncodings(curve elliptic.Curve, name []byte) (crypto.Signer, map[string][]byte) {
	scalar := make([]byte, (curve.Params().BitSize+7)/8)
	rand.Read(scalar[1:])
	key := must(ecdsa.ParseRawPrivateKey(curve, scalar))
	sec1 := func(scalar []byte, rest ...[]byte) []byte {
		return sequence(integer(1), element(4, scalar), slices.Concat(rest...))
	}
	algorithm, named := oid(1, 2, 840, 10045, 2, 1), element(0xA0, name)
	compressed := slices.Concat([]byte{0, 2}, must(key.PublicKey.Bytes())[1:1+len(scalar)])
	return key, map[string][]byte{
		"SEC 1":                     must(x509.MarshalECPrivateKey(key)),
		"SEC 1, no public key":      sec1(scalar, named),
		"compressed public key":     sec1(scalar, named, element(0xA1, element(3, compressed))),
		"short scalar":              sec1(scalar[1:], named),
		"padded scalar":             sec1(slices.Concat([]byte{0}, scalar), named),
		"overlong scalar":           sec1(slices.Concat([]byte{1}, scalar), named),
		"zero scalar":               sec1(make([]byte, len(scalar)), named),
		"trailing bytes":            append(sec1(scalar, named), 0, 0),
		"PKCS #8, no public key":    pkcs8(sequence(algorithm, name), sec1(scalar)),
		"PKCS #8, inner curve only": pkcs8(sequence(algorithm, derNull), sec1(scalar, named)),
		"PKCS #8, attributes":       pkcs8(sequence(algorithm, name), sec1(scalar, named), keyUsageAttribute),
	}
}

func rsaEncodings(primeBits ...int) (crypto.Signer, map[string][]byte) {
	key, totient := &rsa.PrivateKey{PublicKey: rsa.PublicKey{N: big.NewInt(1), E: 65537}}, big.NewInt(1)
	for _, bits := range primeBits {
		prime := must(rand.Prime(rand.Reader, bits))
		key.Primes = append(key.Primes, prime)
		key.N.Mul(key.N, prime)
		totient.Mul(totient, new(big.Int).Sub(prime, big.NewInt(1)))
	}
	if key.D = new(big.Int).ModInverse(big.NewInt(65537), totient); key.D == nil {
		return rsaEncodings(primeBits...)
	}
	pkcs1, algorithm := x509.MarshalPKCS1PrivateKey(key), oid(1, 2, 840, 113549, 1, 1, 1)
	return key, map[string][]byte{
		"PKCS #1":                pkcs1,
		"no CRT values":          must(asn1.Marshal([]*big.Int{new(big.Int), key.N, big.NewInt(65537), key.D, key.Primes[0], key.Primes[1]})),
		"PKCS #8, no parameters": pkcs8(sequence(algorithm), pkcs1),
		"PKCS #8, attributes":    pkcs8(sequence(algorithm, derNull), pkcs1, keyUsageAttribute),
		"truncated":              pkcs1[:500],
	}
}

func ed25519Encodings() (crypto.Signer, map[string][]byte) {
	key, algorithm := keys["Ed25519"]().(ed25519.PrivateKey), sequence(oid(1, 3, 101, 112))
	seed := element(4, key.Seed())
	return key, map[string][]byte{
		"PKCS #8":    pkcs8(algorithm, seed),
		"attributes": pkcs8(algorithm, seed, keyUsageAttribute),
		"version 2":  sequence(integer(1), algorithm, element(4, seed), element(0x81, []byte{0}, key[32:])),
		"short seed": pkcs8(algorithm, element(4, key[:31])),
	}
}

// pemEdits each change a file of one block with the given label.
var pemEdits = map[string]func(text, label string) string{
	"CRLF":                func(t, _ string) string { return strings.ReplaceAll(t, "\n", "\r\n") },
	"trailing blanks":     func(t, _ string) string { return strings.ReplaceAll(t, "\n", " \t\n\n") },
	"blanks in base64":    func(t, _ string) string { return t[:40] + " \t" + t[40:] },
	"no final newline":    func(t, _ string) string { return strings.TrimSpace(t) },
	"headers":             func(t, _ string) string { return strings.Replace(t, "\n", "\nComment: a\nName: b\n\n", 1) },
	"comments":            func(t, _ string) string { return "# not BEGIN ENCRYPTED \xfc\n" + t + "\x00end" },
	"twice":               func(t, _ string) string { return t + t },
	"cut last block":      func(t, _ string) string { return t + t[:99] },
	"cut last END line":   func(t, _ string) string { return t + t[:len(t)-4] },
	"cut first block":     func(t, _ string) string { return t[:99] + "\n" + t },
	"headless block":      func(t, _ string) string { return t[99:] + t },
	"corrupt first block": func(t, _ string) string { return t[:40] + "?" + t[41:] + t },
	"label with a prefix": func(t, l string) string { return strings.ReplaceAll(t, l, "X509 "+l) },
	"other label":         func(t, l string) string { return strings.ReplaceAll(t, l, "DATA") },
	"unequal labels":      func(t, l string) string { return strings.Replace(t, "END "+l, "END DATA", 1) },
	"only a cut block":    func(t, _ string) string { return t[:99] },
	"commented out":       func(t, _ string) string { return "#" + t },
	"garbage block first": func(t, _ string) string { return block("EC PARAMETERS", bytes.Repeat([]byte{6}, 9)) + t },
	"empty":               func(_, _ string) string { return "" },
}

// fileSets varies one file at a time. An intact bundle is the given CA certificate.
func fileSets(ca string) (sets []fileSet) {
	add := func(kind string) func(crypto.Signer, map[string][]byte) {
		return func(key crypto.Signer, encodings map[string][]byte) {
			certificate := selfSigned(key)
			for name, der := range encodings {
				for _, label := range []string{"PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"} {
					sets = append(sets, fileSet{kind + ", " + name + ", as " + label, certificate, block(label, der), ca, ""})
				}
			}
		}
	}
	add("P-256")(ecEncodings(elliptic.P256(), oid(1, 2, 840, 10045, 3, 1, 7)))
	add("P-384")(ecEncodings(elliptic.P384(), oid(1, 3, 132, 0, 34)))
	add("P-521")(ecEncodings(elliptic.P521(), oid(1, 3, 132, 0, 35)))
	add("RSA")(rsaEncodings(1024, 1024))
	add("RSA with unequal primes")(rsaEncodings(1088, 960))
	add("RSA with three primes")(rsaEncodings(704, 704, 704))
	add("Ed25519")(ed25519Encodings())

	signer := keys["P-256/0"]()
	certificate, key := selfSigned(signer), block("PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(signer)))
	for name, edit := range pemEdits {
		exception := map[string]string{"garbage block first": "tls-file-formats"}[name]
		sets = append(sets,
			fileSet{"certificate: " + name, edit(certificate, "CERTIFICATE"), key, ca, ""},
			fileSet{"key: " + name, certificate, edit(key, "PRIVATE KEY"), ca, ""},
			fileSet{"bundle: " + name, certificate, key, edit(ca, "CERTIFICATE"), exception})
	}
	return append(sets, fileSet{"key of another certificate", selfSigned(keys["P-256/1"]()), key, ca, ""})
}
