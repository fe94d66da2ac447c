package backup

import (
	"bufio"
	"crypto/aes"
	"crypto/cipher"
	"crypto/fips140"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strings"

	"kvd/internal/base/bounded"
	"kvd/internal/base/textfile"
	"kvd/internal/storage/entries"
)

// KeyBytes is the length of an AES-256 key.
const KeyBytes = 32

// Key is a master key from which the keys of individual objects are derived.
type Key struct {
	secret []byte
	name   string // identifies the key without revealing it
}

// Keys is a key ring. Any of its keys can decrypt, and the first encrypts new objects. An empty
// ring disables encryption.
type Keys []*Key

// ReadKeys reads a key file, which has one key of 64 hexadecimal digits per line. It returns no
// keys if path is empty.
func ReadKeys(path string) (all Keys, err error) {
	if path == "" {
		return nil, nil
	}
	if fips140.Enforced() { // newChunks would panic
		return nil, errors.New("backup encryption is not available with GODEBUG=fips140=only, " +
			"which does not allow AES-GCM with counter nonces; " +
			"use GODEBUG=fips140=on, or remove backup-key-file and encrypt the storage instead")
	}
	text, err := bounded.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("read the backup key file: %w", err)
	}
	for line := range strings.Lines(string(textfile.Transcode(text))) {
		line = strings.TrimSpace(line)
		if line == "" || line[0] == '#' {
			continue
		}
		secret, err := hex.DecodeString(line)
		if err != nil || len(secret) != KeyBytes {
			return nil, fmt.Errorf("%s has a line that is not a backup key; "+
				"want 64 hexadecimal digits, as printed by \"openssl rand -hex 32\"", path)
		}
		all = append(all, NewKey(secret))
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("%s contains no key; generate one with: openssl rand -hex 32", path)
	}
	return all, nil
}

// NewKey returns the key for a secret of KeyBytes bytes.
func NewKey(secret []byte) *Key {
	k := &Key{secret: secret}
	k.name = hex.EncodeToString(k.derive(nil, "name")[:8])
	return k
}

// Name returns an identifier of the encrypting key, or "" if there is no key. The identifier does
// not reveal the key.
func (k Keys) Name() string {
	if len(k) == 0 {
		return ""
	}
	return k[0].name
}

// First returns the encrypting key, or nil if there is none.
func (k Keys) First() *Key {
	if len(k) == 0 {
		return nil
	}
	return k[0]
}

// KeyError reports that an object is encrypted with an unknown key, or is unencrypted although keys
// were given.
type KeyError struct {
	Object Object
	Want   string // name of the object's key; empty if the object is unencrypted
	Have   Keys
}

func (e *KeyError) Error() string {
	switch {
	case e.Want == "":
		return fmt.Sprintf("%s is not encrypted, so anyone with write access to the target could have created it; "+
			"to use it anyway, omit the key file", e.Object)
	case len(e.Have) == 0:
		return fmt.Sprintf("%s is encrypted; specify the key file that contains key %s (backup-key-file)", e.Object, e.Want)
	}
	var have []string
	for _, k := range e.Have {
		have = append(have, k.name)
	}
	return fmt.Sprintf("%s is encrypted with key %s, but the key file contains only %s", e.Object, e.Want, strings.Join(have, ", "))
}

// KeyFor returns the key that decrypts an object. It returns nil if the object is unencrypted and the
// ring is empty.
func (k Keys) KeyFor(obj Object, s *EncryptionHeader) (*Key, error) {
	if s == nil {
		if len(k) > 0 {
			return nil, &KeyError{Object: obj, Have: k}
		}
		return nil, nil
	}
	for _, one := range k {
		if one.name == s.Key {
			return one, nil
		}
	}
	return nil, &KeyError{Object: obj, Want: s.Key, Have: k}
}

// derive returns a subkey for the named use.
func (k *Key) derive(salt []byte, use string) []byte {
	key, err := hkdf.Key(sha256.New, k.secret, salt, "kvd backup: "+use, KeyBytes)
	if err != nil {
		panic(err) // fails only for invalid key lengths
	}
	return key
}

// DigestOf returns a digest that distinguishes entries with the same index and term. With a key,
// the digest is an HMAC, so that an attacker cannot use it to guess the entry's content.
func DigestOf(key *Key, encoded []byte) string {
	if e, err := new(entries.Slot).Parse(encoded); err == nil {
		encoded = entries.Append(nil, e) // normalize, because etcd encodes the same entry differently
	}
	sum := sha256.Sum256(encoded)
	if key == nil {
		return hex.EncodeToString(sum[:16])
	}
	mac := hmac.New(sha256.New, key.derive(nil, "entries"))
	mac.Write(sum[:])
	return hex.EncodeToString(mac.Sum(nil)[:16])
}

// EncryptionHeader holds the encryption parameters in an object's header.
type EncryptionHeader struct {
	Key  string `json:"key"`
	Salt []byte `json:"salt"` // used to derive the object's own key
}

func newEncryptionHeader(key *Key) *EncryptionHeader {
	s := &EncryptionHeader{Key: key.name, Salt: make([]byte, 32)}
	rand.Read(s.Salt)
	return s
}

// chunkBytes is the plaintext size of an encrypted chunk.
const chunkBytes = 64 << 10

// errDecrypt indicates that content was modified or was not encrypted with the object's key.
var errDecrypt = errors.New("its content cannot be decrypted because it was modified")

// chunks implements the STREAM construction, as age does. The nonce numbers the chunks and marks
// the last one, so that modifying, reordering or dropping chunks is detected. The header's tag is
// the additional data, which binds the chunks to the header.
type chunks struct {
	aead  cipher.AEAD
	tag   []byte
	count uint64
}

func newChunks(key *Key, s *EncryptionHeader, tag []byte) chunks {
	block, err := aes.NewCipher(key.derive(s.Salt, "content"))
	if err != nil {
		panic(err) // fails only for invalid key lengths
	}
	aead, err := cipher.NewGCM(block)
	if err != nil {
		panic(err) // fails only for ciphers other than AES
	}
	return chunks{aead: aead, tag: tag}
}

// nonce returns the nonce of the next chunk.
func (c *chunks) nonce(last bool) []byte {
	n := binary.BigEndian.AppendUint64(make([]byte, 3, 12), c.count)
	c.count++
	if last {
		return append(n, 1)
	}
	return append(n, 0)
}

type encrypter struct {
	chunks
	to                io.Writer
	plain, ciphertext []byte
}

func newEncrypter(to io.Writer, key *Key, s *EncryptionHeader, tag []byte) *encrypter {
	return &encrypter{chunks: newChunks(key, s, tag), to: to, plain: make([]byte, 0, chunkBytes)}
}

func (e *encrypter) Write(b []byte) (n int, err error) {
	for len(b) > 0 {
		if len(e.plain) == chunkBytes { // more data follows, so this chunk is not the last
			if err := e.flush(false); err != nil {
				return n, err
			}
		}
		some := min(len(b), chunkBytes-len(e.plain))
		e.plain = append(e.plain, b[:some]...)
		b, n = b[some:], n+some
	}
	return n, nil
}

func (e *encrypter) flush(last bool) error {
	e.ciphertext = e.aead.Seal(e.ciphertext[:0], e.nonce(last), e.plain, e.tag)
	e.plain = e.plain[:0]
	_, err := e.to.Write(e.ciphertext)
	return err
}

func (e *encrypter) close() error { return e.flush(true) }

type decrypter struct {
	chunks
	in         *bufio.Reader
	ciphertext []byte
	plain      []byte // decrypted but not yet read
	ended      bool
}

func newDecrypter(from io.Reader, key *Key, s *EncryptionHeader, tag []byte) *decrypter {
	c := newChunks(key, s, tag)
	size := chunkBytes + c.aead.Overhead()
	return &decrypter{chunks: c, in: bufio.NewReaderSize(from, size+1), ciphertext: make([]byte, size)}
}

func (d *decrypter) Read(b []byte) (int, error) {
	for len(d.plain) == 0 {
		if d.ended {
			return 0, io.EOF
		}
		n, err := io.ReadFull(d.in, d.ciphertext)
		if err == nil {
			_, err = d.in.Peek(1)
		}
		// Report a read error, such as a digest mismatch, in preference to the decryption failure
		// that it would cause.
		d.ended = errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
		if err != nil && !d.ended {
			return 0, err
		}
		d.plain, err = d.aead.Open(d.ciphertext[:0], d.nonce(d.ended), d.ciphertext[:n], d.tag)
		if err != nil {
			return 0, errDecrypt
		}
	}
	n := copy(b, d.plain)
	d.plain = d.plain[n:]
	return n, nil
}
