// Package clientcert defines what members and kvctl both need to know about the client certificates of the
// built-in CA: the format of their serial numbers, and the schedule and protocol of their renewal.
//
// A serial number has 20 bytes: 11 random ones, a byte of flags, and the KeyID. Serial numbers already travel in
// the signers' records and in revocation lists, so those need no further field.
// A stored certificate from kvd 1.13 or earlier has 16 random bytes.
package clientcert

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"math/big"
	"time"
)

// The layout of a serial number, in hexadecimal digits.
const (
	flagsOffset  = 22
	keyOffset    = 24
	serialDigits = 40

	noFlags       = "00"
	renewableFlag = "01"
)

// Parse returns the first certificate in a PEM text.
func Parse(text []byte) (*x509.Certificate, error) {
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, errors.New("no PEM certificate found")
	}
	return x509.ParseCertificate(block.Bytes)
}

// KeyID identifies a public key by the first 8 bytes of its SHA-256 hash, in hexadecimal. It groups certificates,
// and grants nothing.
type KeyID string

// IdentifyKey returns the ID of a public key in PKIX form.
func IdentifyKey(publicKeyInfo []byte) KeyID {
	sum := sha256.Sum256(publicKeyInfo)
	return KeyID(hex.EncodeToString(sum[:])[:serialDigits-keyOffset])
}

// Serial is a serial number in hexadecimal, without leading zeros.
type Serial string

// NewSerial returns a new serial number for a key.
func NewSerial(key KeyID, renewable bool) Serial {
	var random [flagsOffset / 2]byte
	rand.Read(random[:])              // It never fails.
	random[0] = random[0]&0x7f | 0x10 // The number is positive, and has no leading zero.
	flags := noFlags
	if renewable {
		flags = renewableFlag
	}
	return Serial(hex.EncodeToString(random[:]) + flags + string(key))
}

// SerialOf returns the serial number of a certificate.
func SerialOf(cert *x509.Certificate) Serial { return Serial(cert.SerialNumber.Text(16)) }

// Number returns the value of the serial number, or nil if it is malformed.
func (s Serial) Number() *big.Int {
	n, _ := new(big.Int).SetString(string(s), 16)
	return n
}

// Key returns the key that the serial number was issued for, or "" if it does not tell.
func (s Serial) Key() KeyID {
	if len(s) != serialDigits {
		return ""
	}
	return KeyID(s[keyOffset:])
}

// IsRenewable reports whether a serial number of the built-in CA belongs to a renewable certificate.
func (s Serial) IsRenewable() bool { return s.Key() != "" && s[flagsOffset:keyOffset] == renewableFlag }

// IsRenewable reports whether a certificate is renewable. It may come from any CA, whose random serial number
// can resemble a renewable one.
func IsRenewable(cert *x509.Certificate) bool {
	s := SerialOf(cert)
	return s.IsRenewable() && s.Key() == IdentifyKey(cert.RawSubjectPublicKeyInfo)
}

// IsRenewablePEM is like IsRenewable, for the first certificate in a PEM text.
func IsRenewablePEM(text []byte) bool {
	cert, err := Parse(text)
	return err == nil && IsRenewable(cert)
}

// ErrMixedKinds rejects a second kind of certificate for a key, because revoking an ordinary one would then leave a renewable one.
var ErrMixedKinds = errors.New("a key cannot have both ordinary and renewable certificates; to change the kind, " +
	"use an empty directory to get a new key, and revoke the old certificate by its serial number once it is replaced")

// ErrKeyRevoked rejects a key that has had, or may have had, a revoked certificate.
var ErrKeyRevoked = errors.New("a certificate for this key is revoked")

// Backdating is how long before its issuance a certificate becomes valid, because the hosts' clocks differ.
const Backdating = time.Minute

// Period is the time from the issuance of a certificate to its expiry.
type Period struct{ Issued, NotAfter time.Time }

// PeriodOf returns the period of a certificate from the built-in CA.
func PeriodOf(cert *x509.Certificate) Period {
	return Period{cert.NotBefore.Add(Backdating), cert.NotAfter}
}

// Lifetime returns the length of the period.
func (p Period) Lifetime() time.Duration { return p.NotAfter.Sub(p.Issued) }

// DueAt returns the time from which a signer renews the certificate.
func (p Period) DueAt() time.Time { return p.NotAfter.Add(-p.Lifetime() / 2) }

// OverdueAt returns the time by which the certificate should have been renewed.
func (p Period) OverdueAt() time.Time { return p.NotAfter.Add(-p.Lifetime() / 3) }

// ReplacedAt returns the time by which no client should present a renewable certificate any more. Members make their
// clients reconnect at OverdueAt, and remember the old connections for a while.
func (p Period) ReplacedAt() time.Time { return p.NotAfter.Add(-p.Lifetime() / 4) }

// MaxExpiryWarningPeriod is the longest time before a certificate's expiry at which kvd warns.
const MaxExpiryWarningPeriod = 30 * 24 * time.Hour

// ExpiryWarningPeriod returns how long in advance kvd warns that a certificate with the given
// validity period will expire. A short-lived certificate causes a warning only in the last third of
// its validity period, when renewal is overdue.
func ExpiryWarningPeriod(validity time.Duration) time.Duration {
	return min(MaxExpiryWarningPeriod, validity/3)
}

// RenewalPath is the endpoint on the client port that renews the certificate of the connection. The request is a
// POST without parameters, so it cannot obtain another name, key or lifetime.
const RenewalPath = "/kvd/certificate"

// RenewalResponse is the response at RenewalPath.
type RenewalResponse struct {
	// Signer is false if the member does not have the CA keys. The client must then ask another.
	Signer bool `json:"signer"`
	// Certificate is the new certificate and its chain, in PEM. It is empty if the renewal is not due.
	Certificate string `json:"certificate,omitempty"`
	// Endpoints has the client URLs of all voters that use TLS.
	Endpoints []string `json:"endpoints"`
}

// Condition says why a certificate needs an operator's attention. Signers export it as a metric label.
type Condition string

// The conditions. If several apply, a certificate has the first.
const (
	NoUser   Condition = "no-user"   // authentication is enabled, and the user does not exist
	Overdue  Condition = "overdue"   // the certificate is renewable, but has not been renewed
	OtherKey Condition = "other-key" // it expires soon, and the user's newer certificates have other keys
	Expiring Condition = "expiring"  // it expires soon
	OldCA    Condition = "old-ca"    // the rotation in progress will invalidate it
)

// MaxReported limits the certificates whose condition a signer exports.
const MaxReported = 100
