package chains

import (
	"crypto"
	"fmt"
	"net/netip"
	"slices"
	"time"
	"unicode/utf16"
)

// Tags of string types.
const (
	tagUTF8, tagNumeric, tagPrintable, tagT61 = 12, 18, 19, 20
	tagIA5, tagVisible, tagUniversal, tagBMP  = 22, 26, 28, 30
)

// Last arcs of the extensions below 2.5.29.
const (
	subjectKeyID, keyUsage, altNames, basicConstraints, nameConstraints   = 14, 15, 17, 19, 30
	distributionPoints, policies, policyMappings, authorityKeyID          = 31, 32, 33, 35
	policyConstraints, extendedKeyUsage, inhibitAnyPolicy, issuerAltNames = 36, 37, 54, 18
)

// variation changes one certificate.
type variation struct {
	dimension, name string
	change          func(*template)
}

type variations []variation

func (v *variations) add(dimension, name string, change func(*template)) {
	*v = append(*v, variation{dimension, name, change})
}

// addValues adds one variation for each value of an extension.
func (v *variations) addValues(dimension string, arc int, critical bool, values ...[]byte) {
	for _, value := range values {
		v.add(dimension, fmt.Sprintf("2.5.29.%d critical=%t %q", arc, critical, value), func(t *template) {
			t.set(arc, critical, value)
		})
	}
}

func (v variations) of(dimension string) variations {
	return slices.DeleteFunc(slices.Clone(v), func(one variation) bool { return one.dimension != dimension })
}

func allVariations() (v variations) {
	v.addStructure()
	v.addUsages()
	v.addValidity()
	v.addCritical()
	v.addEncodings()
	v.addNames()
	v.addConstraints()
	v.addPolicies()
	v.addCryptography()
	return v
}

func (v *variations) addStructure() {
	for version := 1; version <= 4; version++ {
		v.add("version", fmt.Sprint(version), func(t *template) { t.version, t.extensions = version, nil })
		v.add("version", fmt.Sprint(version, " with extensions"), func(t *template) { t.version = version })
	}
	for _, serial := range [][]byte{{0}, {0x80}, {0, 0x80}, {0, 1}, revokedSerial, slices.Repeat([]byte{0x55}, 30)} {
		v.add("serial", fmt.Sprintf("%x", serial), func(t *template) { t.serial = serial })
	}
	v.addValues("basic constraints", basicConstraints, false,
		nil, sequence(), sequence(derTrue), sequence([]byte{1, 1, 0}), sequence([]byte{1, 1, 1}), derNull)
	for _, length := range []int{-1, 0, 1, 2, 300} {
		v.addValues("path length", basicConstraints, true, sequence(derTrue, integer(length)))
	}
	v.addValues("path length", basicConstraints, true, sequence(integer(0)))
	v.addValues("key identifiers", subjectKeyID, false, text(4, "one"), derNull)
	v.addValues("key identifiers", authorityKeyID, false, sequence(text(0x80, "one")), sequence(text(0x80, "two")), sequence())
	v.add("structure", "trailing byte", func(t *template) { t.editFinal = func(der []byte) []byte { return append(der, 0) } })
	v.add("structure", "wrong signature", func(t *template) { t.editFinal = flipLast })
	v.add("structure", "other issuer", func(t *template) { t.issuer = sequence(attribute(3, text(tagUTF8, "other"))) })
	v.add("structure", "duplicate extension", func(t *template) { t.extensions = slices.Repeat(t.extensions, 2) })
}

func flipLast(der []byte) []byte {
	der[len(der)-1] ^= 1
	return der
}

func (v *variations) addUsages() {
	for _, bits := range [][]byte{{7, 0x80}, {2, 0x04}, {1, 0x86}, {5, 0x20}, {1, 0x02}, {0}, {0, 0}, {7, 0, 0x80}, {6, 0, 0x40}, {3, 0x04}} {
		v.addValues("key usage", keyUsage, true, element(3, bits))
	}
	server, client, signing := oid(1, 3, 6, 1, 5, 5, 7, 3, 1), oid(1, 3, 6, 1, 5, 5, 7, 3, 2), oid(1, 3, 6, 1, 5, 5, 7, 3, 3)
	anyUsage, gated := oid(2, 5, 29, 37, 0), oid(1, 3, 6, 1, 4, 1, 311, 10, 3, 3)
	v.addValues("extended key usage", extendedKeyUsage, false, sequence(server), sequence(client), sequence(server, client),
		sequence(anyUsage), sequence(signing), sequence(signing, anyUsage), sequence(gated), sequence(oid(1, 2, 3)), sequence())
	v.addValues("extended key usage", extendedKeyUsage, true, sequence(oid(1, 2, 3), client, server), sequence(derNull))
}

func utcTime(offset time.Duration) []byte {
	return text(23, time.Now().UTC().Add(offset).Format("060102150405Z"))
}

func (v *variations) addValidity() {
	// Two hours ahead, expressed in a zone where that is three hours ago, and the reverse.
	zoned := func(offset time.Duration, zone int) []byte {
		return text(23, time.Now().Add(offset).In(time.FixedZone("", zone*3600)).Format("060102150405Z0700"))
	}
	for _, bound := range [][]byte{
		utcTime(-time.Minute), utcTime(2 * time.Hour), zoned(2*time.Hour, -5), zoned(-2*time.Hour, 5),
		text(23, "491231235959Z"), text(23, "500101000000Z"), text(23, "4912312359Z"), text(23, "490230000000Z"),
		text(23, "491231235959+0000"), text(24, "99991231235959Z"), text(24, "00010101000000Z"),
		text(24, "20991231235959.5Z"), text(24, "20991231235960Z"), text(24, "209912312359Z"),
	} {
		v.add("validity", fmt.Sprintf("from %s", bound[2:]), func(t *template) { t.notBefore = bound })
		v.add("validity", fmt.Sprintf("until %s", bound[2:]), func(t *template) { t.notAfter = bound })
	}
}

func (v *variations) addCritical() {
	location := text(0x86, "http://ca.example/x")
	for _, critical := range []bool{false, true} {
		for _, e := range []extension{
			{oid: oid(1, 2, 3, 4), value: derNull},
			{oid: oid(2, 16, 840, 1, 113730, 1, 1), value: element(3, []byte{6, 0x40})},
			{oid: oid(1, 3, 6, 1, 5, 5, 7, 1, 1), value: sequence(sequence(oid(1, 3, 6, 1, 5, 5, 7, 48, 2), location))},
		} {
			v.add("critical extensions", fmt.Sprintf("%x critical=%t", e.oid, critical), func(t *template) {
				t.extensions = append(t.extensions, extension{e.oid, critical, e.value})
			})
		}
		v.addValues("critical extensions", distributionPoints, critical,
			sequence(sequence(element(0xa0, element(0xa0, location)))), sequence(sequence(element(0xa0, element(0xa1)))))
		v.addValues("critical extensions", issuerAltNames, critical, sequence(dns("ca.example")))
		v.addValues("critical extensions", altNames, critical, sequence(directoryName), sequence(), sequence(dns("localhost"), ip("127.0.0.1")))
	}
	v.addValues("critical extensions", subjectKeyID, true, text(4, "one"))
	v.addValues("critical extensions", authorityKeyID, true, sequence(text(0x80, "one")))
}

func bmp(value string) (bytes []byte) {
	for _, unit := range utf16.Encode([]rune(value)) {
		bytes = append(bytes, byte(unit>>8), byte(unit))
	}
	return element(tagBMP, bytes)
}

func (v *variations) addEncodings() {
	anna := attribute(3, text(tagUTF8, "anna"))
	for _, value := range [][]byte{
		text(tagPrintable, "anna"), text(tagPrintable, "a*&b"), text(tagPrintable, "a_b"), text(tagIA5, "anna"),
		text(tagIA5, "j\xfcrgen"), text(tagT61, "anna"), text(tagT61, "j\xfcrgen"), text(tagT61, "jürgen"),
		text(tagUTF8, "jürgen"), text(tagUTF8, "j\xfcrgen"), text(tagUTF8, "anna\x00x"), text(tagUTF8, "Anna"), text(tagUTF8, ""),
		bmp("anna"), bmp("jürgen"), bmp("anna\x00"), bmp("a😀"), bmp("a\uffff"), text(tagBMP, "odd"),
		text(tagNumeric, "12 3"), text(tagNumeric, "anna"), text(tagVisible, "anna"), text(tagUniversal, "\x00\x00\x00a"),
	} {
		v.add("string encodings", fmt.Sprintf("CN %q", value), func(t *template) { t.attributes = [][]byte{attribute(3, value)} })
	}
	bert := sequence(oid(2, 5, 4, 3), text(tagUTF8, "bert"))
	for i, attributes := range [][][]byte{
		{}, {anna, element(0x31, bert)}, {element(0x31, bert), anna}, {element(0x31, bert, anna[2:])}, {anna, element(0x31)},
		{anna, attribute(11, text(tagPrintable, "a@b"))}, {anna, attribute(45, element(3, []byte{0, 1}))},
	} {
		v.add("string encodings", fmt.Sprint("attribute list ", i), func(t *template) { t.attributes = attributes })
	}
}

func dns(name string) []byte   { return text(0x82, name) }
func email(name string) []byte { return text(0x81, name) }
func uri(name string) []byte   { return text(0x86, name) }
func ip(address string) []byte { return element(0x87, netip.MustParseAddr(address).AsSlice()) }

var directoryName = element(0xa4, sequence(attribute(10, text(tagUTF8, "etcd"))))

func network(address, mask string) []byte { return element(0x87, ip(address)[2:], ip(mask)[2:]) }

// sans has subject alternative names by form.
var sans = [][][]byte{
	{
		dns("localhost"), dns("LocalHost"), dns("localhost."), dns("*"), dns(""), dns("etcd-0.etcd"), dns("*.etcd"), dns("*.*"),
		dns("etcd-*.etcd"), dns("*.ETCD"), dns("*.etcd."), dns("a.b.example.com"), dns("*.b.example.com"), dns("*.example.com"),
		dns("a.*.example.com"), dns("example.com"), dns("badexample.com"), dns(".example.com"), dns("a..example.com"),
		dns("a_b.example.com"), dns("a b.example.com"), dns("ü.example.com"), dns("127.0.0.1"),
	},
	{ip("127.0.0.1"), ip("127.0.0.2"), ip("10.0.0.1"), ip("::1"), ip("::ffff:127.0.0.1"), ip("fd00::1"), text(0x87, "12345")},
	{
		email("anna@example.com"), email("Anna@EXAMPLE.com"), email("anna@b.example.com"), email(`"an\na"@example.com`),
		email("anna"), email("a..b@example.com"), email("anna@example.com."),
	},
	{
		uri("spiffe://example.com/etcd"), uri("https://anna@B.example.com:8443/?q#f"), uri("urn:etcd:0"), uri("https://10.0.0.1/"),
		uri("https://[::1]:1/"), uri("https://example.com./"), uri("https://example.com:x/"), uri("https://a b/"),
		uri("https://example.com/%zz"), uri("/path"), uri(":"),
	},
	{directoryName, element(0xa0, oid(1, 2, 3), element(0xa0, text(tagUTF8, "anna"))), element(0x88, []byte{42, 3})},
}

// subtrees has name constraints, in the forms of sans.
var subtrees = [][][]byte{
	{
		dns("localhost"), dns(""), dns("etcd"), dns(".etcd"), dns("etcd-1.etcd"), dns("example.com"), dns(".example.com"),
		dns("B.Example.com"), dns("example.com."), dns("*.example.com"),
	},
	{
		network("127.0.0.0", "255.0.0.0"), network("127.0.0.1", "255.255.255.255"), network("10.0.0.0", "255.128.0.0"),
		network("0.0.0.0", "0.0.0.0"), network("::", "::"), network("fd00::", "ff00::"), network("10.0.0.0", "255.0.255.0"), ip("10.0.0.1"),
	},
	{email("example.com"), email(".example.com"), email("anna@Example.com"), email("@example.com")},
	{uri("example.com"), uri(".example.com"), uri("other.example"), uri("10.0.0.1")},
	{directoryName},
}

func (v *variations) addNames() {
	v.addValues("name forms", altNames, false, nil)
	for _, name := range slices.Concat(sans...) {
		v.addValues("name forms", altNames, false, sequence(name))
	}
}

const permitted, excluded = 0xa0, 0xa1

func (v *variations) addConstraints() {
	for _, subtree := range slices.Concat(subtrees...) {
		v.addValues("name constraints", nameConstraints, true,
			sequence(element(permitted, sequence(subtree))), sequence(element(excluded, sequence(subtree))))
	}
	v.addValues("name constraints", nameConstraints, false, sequence(), sequence(element(permitted, sequence(directoryName))),
		sequence(element(excluded, sequence(dns("localhost"), element(0x80, []byte{1})))))
}

func (v *variations) addPolicies() {
	one, two, anyPolicy := oid(1, 2, 1), oid(1, 2, 2), oid(2, 5, 29, 32, 0)
	v.addValues("policies", policies, true, sequence(sequence(one)), sequence(sequence(two)), sequence(sequence(anyPolicy)),
		sequence(sequence(two), sequence(anyPolicy)), sequence(sequence(one), sequence(two)), sequence(sequence(one), sequence(one)))
	v.addValues("policy constraints", policyMappings, true, sequence(sequence(one, two)), sequence(sequence(two, one)), sequence(sequence(anyPolicy, one)))
	for _, skip := range []byte{0, 1, 2} {
		v.addValues("policy constraints", policyConstraints, true, sequence(element(0x80, []byte{skip})),
			sequence(element(0x80, []byte{0}), element(0x81, []byte{skip})))
		v.addValues("policy constraints", inhibitAnyPolicy, true, integer(int(skip)))
	}
}

func (v *variations) addCryptography() {
	for _, key := range []string{"P-224", "P-384", "P-521", "Ed25519", "RSA-1024", "RSA-2048", "RSA-2048/e=3", "RSA-2560", "RSA-3072"} {
		v.add("keys", key, func(t *template) { t.key = key })
	}
	for _, key := range []string{"RSA-4096", "RSA-8192", "RSA-8704"} {
		v.add("large keys", key, func(t *template) { t.key = key })
	}
	v.add("structure", "damaged key", func(t *template) { t.editKey = flipLast })
	for _, hash := range []crypto.Hash{crypto.MD5, crypto.SHA1, crypto.SHA224, crypto.SHA256, crypto.SHA384, crypto.SHA512} {
		v.add("digests", hash.String(), func(t *template) { t.hash = hash })
	}
	for _, hash := range []crypto.Hash{crypto.SHA256, crypto.SHA384, crypto.SHA512} {
		v.add("digests", hash.String()+" PSS", func(t *template) { t.hash, t.pss = hash, true })
	}
	v.add("digests", "PSS with a short salt", func(t *template) { t.pss, t.saltLength = true, -12 })
}
