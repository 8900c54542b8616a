package chains

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"slices"
	"sync"

	"golang.org/x/crypto/cryptobyte"
	tags "golang.org/x/crypto/cryptobyte/asn1"
)

// Certificates are encoded here because x509.CreateCertificate makes only well-formed ones of version 3.

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func element(tag byte, contents ...[]byte) []byte {
	var b cryptobyte.Builder
	b.AddASN1(tags.Tag(tag), func(b *cryptobyte.Builder) { b.AddBytes(slices.Concat(contents...)) })
	return b.BytesOrPanic()
}

func sequence(contents ...[]byte) []byte { return element(0x30, contents...) }
func text(tag byte, value string) []byte { return element(tag, []byte(value)) }
func oid(arcs ...int) []byte             { return must(asn1.Marshal(asn1.ObjectIdentifier(arcs))) }
func integer(value int) []byte           { return must(asn1.Marshal(value)) }

var (
	derTrue = []byte{1, 1, 0xff}
	derNull = []byte{5, 0}
)

type extension struct {
	oid      []byte
	critical bool
	value    []byte
}

// template describes one certificate.
type template struct {
	version int
	serial  []byte
	// The subject is the organization, which is unique, followed by these attributes.
	organization string
	attributes   [][]byte
	// issuer, if set, replaces the subject of the signing certificate.
	issuer              []byte
	notBefore, notAfter []byte
	key                 string
	// hash and pss say how its issuer signs it.
	hash       crypto.Hash
	pss        bool
	saltLength int
	extensions []extension
	// editKey changes the encoded key; editSigned the bytes to be signed; editFinal the whole certificate.
	editKey, editSigned, editFinal func([]byte) []byte
}

// set replaces an extension of the arc 2.5.29. A nil value removes it.
func (t *template) set(arc int, critical bool, value []byte) {
	id := oid(2, 5, 29, arc)
	t.extensions = slices.DeleteFunc(t.extensions, func(e extension) bool { return slices.Equal(e.oid, id) })
	if value != nil {
		t.extensions = append(t.extensions, extension{id, critical, value})
	}
}

func attribute(arc int, value []byte) []byte {
	return element(0x31, sequence(oid(2, 5, 4, arc), value))
}

func (t *template) subject() []byte {
	return sequence(attribute(10, text(tagUTF8, t.organization)), slices.Concat(t.attributes...))
}

func apply(edit func([]byte) []byte, der []byte) []byte {
	if edit == nil {
		return der
	}
	return edit(slices.Clone(der))
}

func (t *template) encode(issuer *template) []byte {
	signer := keys[issuer.key]()
	algorithm, options := t.algorithm(signer)
	var version, extensions []byte
	if t.version != 1 {
		version = element(0xa0, integer(t.version-1))
	}
	for _, e := range t.extensions {
		var critical []byte
		if e.critical {
			critical = derTrue
		}
		extensions = append(extensions, sequence(e.oid, critical, element(4, e.value))...)
	}
	if extensions != nil {
		extensions = element(0xa3, sequence(extensions))
	}
	issuerName := t.issuer
	if issuerName == nil {
		issuerName = issuer.subject()
	}
	key := apply(t.editKey, must(x509.MarshalPKIXPublicKey(keys[t.key]().Public())))
	signed := apply(t.editSigned, sequence(
		version, element(2, t.serial), algorithm, issuerName, sequence(t.notBefore, t.notAfter), t.subject(), key, extensions))
	signature := must(crypto.SignMessage(signer, rand.Reader, signed, options))
	return apply(t.editFinal, sequence(signed, algorithm, element(3, []byte{0}, signature)))
}

func (t *template) algorithm(signer crypto.Signer) ([]byte, crypto.SignerOpts) {
	hash := t.hash
	switch key := signer.Public().(type) {
	case ed25519.PublicKey:
		return sequence(oid(1, 3, 101, 112)), crypto.Hash(0)
	case *rsa.PublicKey:
		arc := map[crypto.Hash]int{crypto.SHA256: 1, crypto.SHA384: 2, crypto.SHA512: 3}[hash]
		salt := hash.Size() + t.saltLength
		if t.pss && arc != 0 && key.Size() >= hash.Size()+salt+2 {
			id := sequence(oid(2, 16, 840, 1, 101, 3, 4, 2, arc), derNull)
			mask := sequence(oid(1, 2, 840, 113549, 1, 1, 8), id)
			parameters := sequence(element(0xa0, id), element(0xa1, mask), element(0xa2, integer(salt)))
			return sequence(oid(1, 2, 840, 113549, 1, 1, 10), parameters), &rsa.PSSOptions{SaltLength: salt, Hash: hash}
		}
		arcs := map[crypto.Hash]int{
			crypto.MD5: 4, crypto.SHA1: 5, crypto.SHA256: 11, crypto.SHA384: 12, crypto.SHA512: 13, crypto.SHA224: 14,
		}
		return sequence(oid(1, 2, 840, 113549, 1, 1, arcs[hash]), derNull), hash
	}
	if hash == crypto.MD5 || hash == crypto.SHA1 {
		return sequence(oid(1, 2, 840, 10045, 4, 1)), crypto.SHA1
	}
	arcs := map[crypto.Hash]int{crypto.SHA224: 1, crypto.SHA256: 2, crypto.SHA384: 3, crypto.SHA512: 4}
	return sequence(oid(1, 2, 840, 10045, 4, 3, arcs[hash])), hash
}

// keys are generated on first use and shared by all chains.
var keys = map[string]func() crypto.Signer{
	"P-256/0": ecKey(elliptic.P256()), "P-256/1": ecKey(elliptic.P256()), "P-256/2": ecKey(elliptic.P256()),
	"P-256/3": ecKey(elliptic.P256()), "P-256/other": ecKey(elliptic.P256()),
	"P-224": ecKey(elliptic.P224()), "P-384": ecKey(elliptic.P384()), "P-521": ecKey(elliptic.P521()),
	"Ed25519": sync.OnceValue(func() crypto.Signer {
		_, key, _ := ed25519.GenerateKey(nil)
		return key
	}),
	"RSA-1024": rsaKey(1024, 2, 65537), "RSA-2048": rsaKey(2048, 2, 65537), "RSA-2048/e=3": rsaKey(2048, 2, 3),
	"RSA-2560": rsaKey(2560, 2, 65537), "RSA-3072": rsaKey(3072, 2, 65537), "RSA-4096": rsaKey(4096, 8, 65537),
	"RSA-8192": rsaKey(8192, 16, 65537), "RSA-8704": rsaKey(8704, 17, 65537),
}

func ecKey(curve elliptic.Curve) func() crypto.Signer {
	return sync.OnceValue(func() crypto.Signer { return must(ecdsa.GenerateKey(curve, rand.Reader)) })
}
