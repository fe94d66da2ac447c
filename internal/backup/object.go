package backup

import (
	"bytes"
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"hash"
	"io"
	"time"

	"github.com/klauspost/compress/zstd"

	"kvd/internal/storage/wal"
)

// magic starts every object and gives the format version.
const magic = "kvd backup 1\n"

const maxHeaderBytes = 1 << 20

// Header is the line of JSON at the start of an object. It repeats the object's name, so that
// readers detect a renamed object. Readers ignore unknown fields.
type Header struct {
	Cluster    string            `json:"cluster"` // as in the target's identity
	Name       string            `json:"name"`
	Encryption *EncryptionHeader `json:"seal,omitempty"`   // nil if the object is unencrypted
	Term       uint64            `json:"term"`             // term of the last entry
	Digest     string            `json:"digest,omitempty"` // digest of the last entry; may be empty in a snapshot
	Timestamps []Timestamp       `json:"moments,omitempty"`
	// Previous is the EntryDigest of the entry that precedes the segment, or empty if that is
	// unknown. It chains segments together, so that a restore cannot mix diverged logs.
	Previous string `json:"previous,omitempty"`
	// Snapshot is the index of the newest snapshot at the target when this segment was uploaded.
	// The next leader uses it to detect the loss of that snapshot. The field is 0 if there was no
	// snapshot or if the index is unknown.
	Snapshot uint64 `json:"snapshot,omitempty"`
	// Run identifies the process of a Recorder. It is empty if a member wrote the object.
	Run string `json:"run,omitempty"`
	// Successor is the cluster that wrote the object, if it has replaced Cluster in a restore.
	Successor string `json:"successor,omitempty"`
	// Bootstrapped repeats the field of the target's identity, so that a lost identity can be rebuilt.
	Bootstrapped time.Time `json:"bootstrapped,omitzero"`

	StateOptions *StateOptions `json:"machine,omitempty"` // snapshots only
	Bytes        int64         `json:"bytes,omitempty"`   // snapshots only: size of the database
	Hash         *KeysHash     `json:"hash,omitempty"`    // hash of the keys as of the last entry
}

// Writer returns the cluster that wrote the object. All objects of a generation have the same writer.
func (h *Header) Writer() string { return cmp.Or(h.Successor, h.Cluster) }

// Timestamp records the last applied entry at a given time, by the writer's clock.
type Timestamp struct {
	Time     time.Time `json:"time"`
	Index    uint64    `json:"index"`
	Revision int64     `json:"revision"`
	// Since is set if it is not known exactly when the entries after the previous timestamp were
	// applied. They were applied at some point between Since and Time.
	Since time.Time `json:"since,omitzero"`
}

// StateOptions holds the fields of state.Options that affect the result of applying entries.
type StateOptions struct {
	MinLeaseTTL int64 `json:"min_lease_ttl"`
	MaxLearners int   `json:"max_learners"`
	// Recorded is true if a Recorder synthesized the entries. Each such entry that creates a
	// revision carries that revision as its request ID.
	Recorded bool `json:"recorded,omitempty"`
}

// DamagedError reports that an object differs from what was uploaded.
type DamagedError struct {
	Object Object
	Reason string
}

func (e *DamagedError) Error() string { return fmt.Sprintf("%s is damaged: %s", e.Object, e.Reason) }

// NewEncoder returns a compressor that uses little memory and starts no goroutines.
func NewEncoder(more ...zstd.EOption) *zstd.Encoder {
	encoder, err := zstd.NewWriter(nil, append(more, zstd.WithEncoderConcurrency(1), zstd.WithLowerEncoderMem(true))...)
	if err != nil {
		panic(err) // fails only for invalid options
	}
	return encoder
}

// ObjectWriter writes an object. It compresses the content, and encrypts it if there is a key.
type ObjectWriter struct {
	to        io.Writer
	sum       hash.Hash
	body      *zstd.Encoder
	encrypter *encrypter // nil if the object is unencrypted
}

// NewObjectWriter writes the header and returns a writer for the content. The caller must not use
// the encoder until it has closed the writer.
func NewObjectWriter(to io.Writer, h Header, key *Key, body *zstd.Encoder) (*ObjectWriter, error) {
	w := &ObjectWriter{to: to, sum: sha256.New(), body: body}
	if key != nil {
		h.Encryption = newEncryptionHeader(key)
	}
	line, err := json.Marshal(h)
	if err != nil {
		return nil, err
	}
	start := fmt.Appendf(nil, "%s%s\n", magic, line)
	tag := tagOf(start, key, h.Encryption)
	whole := io.MultiWriter(to, w.sum)
	if _, err := whole.Write(fmt.Appendf(start, "%x\n", tag)); err != nil {
		return nil, err
	}
	if key == nil {
		body.Reset(whole)
		return w, nil
	}
	w.encrypter = newEncrypter(whole, key, h.Encryption, tag)
	body.Reset(w.encrypter)
	return w, nil
}

// tagOf returns the tag that authenticates a header: an HMAC if there is a key, and a SHA-256
// digest otherwise.
func tagOf(start []byte, key *Key, s *EncryptionHeader) []byte {
	if key == nil {
		sum := sha256.Sum256(start)
		return sum[:]
	}
	mac := hmac.New(sha256.New, key.derive(s.Salt, "head"))
	mac.Write(start)
	return mac.Sum(nil)
}

func (w *ObjectWriter) Write(b []byte) (int, error) { return w.body.Write(b) }

// Close flushes the content and appends the object's digest.
func (w *ObjectWriter) Close() error {
	if err := w.body.Close(); err != nil {
		return err
	}
	if w.encrypter != nil {
		if err := w.encrypter.close(); err != nil {
			return err
		}
	}
	_, err := w.to.Write(w.sum.Sum(nil))
	return err
}

// EncodeSegment returns the stored form of a segment. It redacts authentication tokens from the
// entries.
func EncodeSegment(h Header, key *Key, all []wal.Encoded, body *zstd.Encoder) ([]byte, error) {
	var to bytes.Buffer
	w, err := NewObjectWriter(&to, h, key, body)
	if err != nil {
		return nil, err
	}
	var size []byte
	for _, e := range all {
		entry := redact(e.Bytes)
		size = binary.AppendUvarint(size[:0], uint64(len(entry)))
		if _, err := w.Write(size); err != nil {
			return nil, err
		}
		if _, err := w.Write(entry); err != nil {
			return nil, err
		}
	}
	if err := w.Close(); err != nil {
		return nil, err
	}
	return to.Bytes(), nil
}
