package pki

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
)

// Credential is the name of the systemd credential that provides Files.Secret.
const Credential = "kvd-authority"

// minSecretBytes is the minimum length of the secret. The secret must be random bytes, not a
// password.
const minSecretBytes = 16

// errSealed means that the keys are sealed and the secret is missing.
var errSealed = errors.New("the CA keys are sealed and the secret is missing; the systemd unit must pass the credential " +
	Credential + " (LoadCredentialEncrypted=)")

// errOtherSecret means that the keys were sealed with a different secret, for example on another
// host.
var errOtherSecret = errors.New("the CA key was sealed with a different secret than the one in the credential " + Credential)

func aead(secret []byte) (cipher.AEAD, error) {
	if len(secret) < minSecretBytes {
		return nil, fmt.Errorf("the credential %s has %d bytes; it must have at least %d random bytes",
			Credential, len(secret), minSecretBytes)
	}
	key := sha256.Sum256(secret)
	block, err := aes.NewCipher(key[:])
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// seal encrypts a private key. The certificate is the associated data, which binds the key to it.
func seal(secret, key []byte, of *x509.Certificate) ([]byte, error) {
	c, err := aead(secret)
	if err != nil {
		return nil, err
	}
	return c.Seal(nil, nil, key, of.Raw), nil
}

func unseal(secret, sealed []byte, of *x509.Certificate) ([]byte, error) {
	c, err := aead(secret)
	if err != nil {
		return nil, err
	}
	key, err := c.Open(nil, nil, sealed, of.Raw)
	if err != nil {
		return nil, errOtherSecret
	}
	return key, nil
}

// locked reports whether a private key is unavailable because it is sealed.
func (k *keys) locked() bool {
	return slices.ContainsFunc(slices.Concat(k.members, k.clients), func(c caCert) bool { return c.key == nil && !c.external })
}
