package chains

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"io"
	"math/big"
	"slices"
	"sync"
)

// rsaSigner is a test key of many small primes, so that even a large one is generated in milliseconds. It signs by
// itself because crypto/rsa does not use the Chinese remainder theorem for such keys, and takes seconds.
type rsaSigner struct {
	public rsa.PublicKey
	primes []*big.Int
}

func rsaKey(bits, primes, exponent int) func() crypto.Signer {
	return sync.OnceValue(func() crypto.Signer {
		key := &rsaSigner{public: rsa.PublicKey{N: big.NewInt(1), E: exponent}}
		for attempt := 0; len(key.primes) < primes; attempt++ {
			prime := must(rand.Prime(rand.Reader, (bits-key.public.N.BitLen())/(primes-len(key.primes))+attempt%2))
			product := new(big.Int).Mul(key.public.N, prime)
			if key.privateExponent(prime) != nil && (len(key.primes) < primes-1 || product.BitLen() == bits) {
				key.public.N, key.primes = product, append(key.primes, prime)
			}
		}
		return key
	})
}

// privateExponent is nil if the prime does not suit the public exponent.
func (k *rsaSigner) privateExponent(prime *big.Int) *big.Int {
	return new(big.Int).ModInverse(big.NewInt(int64(k.public.E)), new(big.Int).Sub(prime, big.NewInt(1)))
}

func (k *rsaSigner) Public() crypto.PublicKey { return &k.public }

func (k *rsaSigner) Sign(_ io.Reader, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	message, signature := new(big.Int).SetBytes(k.pad(digest, options)), new(big.Int)
	for _, prime := range k.primes {
		others := new(big.Int).Div(k.public.N, prime)
		part := new(big.Int).Exp(message, k.privateExponent(prime), prime)
		signature.Add(signature, part.Mul(part, others).Mul(part, new(big.Int).ModInverse(others, prime)))
	}
	return signature.Mod(signature, k.public.N).FillBytes(make([]byte, k.public.Size())), nil
}

var digestOIDs = map[crypto.Hash][]byte{
	crypto.MD5: oid(1, 2, 840, 113549, 2, 5), crypto.SHA1: oid(1, 3, 14, 3, 2, 26),
	crypto.SHA256: oid(2, 16, 840, 1, 101, 3, 4, 2, 1), crypto.SHA384: oid(2, 16, 840, 1, 101, 3, 4, 2, 2),
	crypto.SHA512: oid(2, 16, 840, 1, 101, 3, 4, 2, 3), crypto.SHA224: oid(2, 16, 840, 1, 101, 3, 4, 2, 4),
}

// pad encodes a digest as in RFC 8017, section 9, for a modulus of whole bytes.
func (k *rsaSigner) pad(digest []byte, options crypto.SignerOpts) []byte {
	hash, size := options.HashFunc(), k.public.Size()
	pss, isPSS := options.(*rsa.PSSOptions)
	if !isPSS {
		info := sequence(sequence(digestOIDs[hash], derNull), element(4, digest))
		return slices.Concat([]byte{0, 1}, bytes.Repeat([]byte{0xff}, size-len(info)-3), []byte{0}, info)
	}
	sum := func(parts ...[]byte) []byte {
		h := hash.New()
		h.Write(slices.Concat(parts...))
		return h.Sum(nil)
	}
	salt := bytes.Repeat([]byte{7}, hash.Size())
	if pss.SaltLength > 0 {
		salt = bytes.Repeat([]byte{7}, pss.SaltLength)
	}
	seed := sum(make([]byte, 8), digest, salt)
	block := slices.Concat(make([]byte, size-len(salt)-len(seed)-2), []byte{1}, salt)
	for i := range block {
		block[i] ^= sum(seed, []byte{0, 0, 0, byte(i / len(seed))})[i%len(seed)]
	}
	block[0] &= 0x7f
	return slices.Concat(block, seed, []byte{0xbc})
}
