package backup

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"
	"strings"

	"kvd/internal/backup/target"
)

// Archive is a target that holds the objects of one cluster and its successors, together with the keys that decrypt them.
type Archive struct {
	target.Target
	Cluster string // as in the identity; empty if not yet known
	Keys    Keys
}

// ObjectReader reads an object. The content is verified only once Read has returned io.EOF.
type ObjectReader struct {
	Header Header
	object Object
	key    *Key // nil if the object is unencrypted
	from   io.ReadCloser
	in     *bufio.Reader
	sum    hash.Hash
	body   io.Reader // the compressed content
}

// OpenObject opens an object, verifies its header and checks that the header matches the name.
func (a *Archive) OpenObject(ctx context.Context, obj Object) (*ObjectReader, error) {
	from, err := a.Open(ctx, obj.Name())
	if err != nil {
		return nil, readError(obj, err)
	}
	r := &ObjectReader{
		object: obj, from: from, in: bufio.NewReaderSize(&sizedReader{from: from, left: obj.Size}, 64<<10),
		sum: sha256.New(),
	}
	if err := r.parseHeader(a); err != nil {
		return nil, errors.Join(err, from.Close())
	}
	return r, nil
}

// sizedReader reads an object whose size is known from a listing. It reports a short read as a
// broken connection, so that the caller does not mistake it for damage.
type sizedReader struct {
	from   io.Reader
	left   int64
	failed error
}

func (s *sizedReader) Read(b []byte) (n int, _ error) {
	if s.failed != nil {
		return 0, s.failed
	}
	n, s.failed = s.from.Read(b)
	s.left -= int64(n)
	if errors.Is(s.failed, io.ErrUnexpectedEOF) || errors.Is(s.failed, io.EOF) && s.left > 0 {
		s.failed = fmt.Errorf("%w: the response ended %d bytes early; try again", target.ErrUnavailable, s.left)
	}
	return n, s.failed
}

func (r *ObjectReader) parseHeader(a *Archive) error {
	start := make([]byte, len(magic))
	if _, err := io.ReadFull(r.in, start); err != nil {
		return r.failed(err)
	}
	if string(start) != magic {
		if bytes.HasPrefix(start, []byte(magic[:len("kvd backup ")])) {
			return fmt.Errorf("%s has a format that this version does not support; use a newer kvd", r.object)
		}
		return r.damaged("it does not start like a backup object")
	}
	line, err := r.line()
	if err != nil {
		return err
	}
	start = append(start, line...)
	written, err := r.line()
	if err != nil {
		return err
	}
	r.sum.Write(start)
	r.sum.Write(written)
	if err := json.Unmarshal(line, &r.Header); err != nil {
		return r.damaged("its header cannot be parsed: " + err.Error())
	}
	r.key, err = a.Keys.KeyFor(r.object, r.Header.Encryption)
	if err != nil {
		return unverifiedError{err, r.Header}
	}
	tag := tagOf(start, r.key, r.Header.Encryption)
	if given, err := hex.DecodeString(strings.TrimSpace(string(written))); err != nil || !hmac.Equal(given, tag) {
		return r.damaged("its header was modified")
	}
	if r.Header.Name != r.object.Name() {
		return r.damaged("it was written as " + r.Header.Name)
	}
	if a.Cluster != "" && r.Header.Cluster != a.Cluster {
		return r.damaged("it belongs to cluster " + r.Header.Cluster)
	}
	r.body = rawReader{r}
	if r.key != nil {
		r.body = newDecrypter(rawReader{r}, r.key, r.Header.Encryption, tag)
	}
	return nil
}

// unverifiedError wraps a KeyError, and holds the header that could not be verified.
type unverifiedError struct {
	error
	header Header
}

func (e unverifiedError) Unwrap() error { return e.error }

// line returns the next line, including the newline.
func (r *ObjectReader) line() (line []byte, err error) {
	for len(line) == 0 || line[len(line)-1] != '\n' {
		b, err := r.in.ReadByte()
		if err != nil {
			return nil, r.failed(err)
		}
		if line = append(line, b); len(line) > maxHeaderBytes {
			return nil, r.damaged("its header is too long")
		}
	}
	return line, nil
}

func (r *ObjectReader) damaged(reason string) error { return &DamagedError{r.object, reason} }

func (r *ObjectReader) failed(err error) error {
	// the object itself is short; sizedReader handles broken connections
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return r.damaged("it is truncated")
	}
	return readError(r.object, err)
}

// readError describes the target's failure to serve an object.
func readError(obj Object, err error) error {
	if errors.Is(err, target.ErrUnreadable) {
		return unreadableError{&DamagedError{obj, err.Error()}}
	}
	return fmt.Errorf("read %s: %w", obj, err)
}

// unreadableError is damage that the target reports. The object's content is unknown, so it is never taken for a stray.
type unreadableError struct{ *DamagedError }

func (e unreadableError) Unwrap() []error { return []error{e.DamagedError, target.ErrUnreadable} }

// Read reads the compressed content, and verifies the digest at the end.
func (r *ObjectReader) Read(b []byte) (int, error) {
	n, err := r.body.Read(b)
	if errors.Is(err, errDecrypt) {
		err = r.damaged(err.Error())
	}
	return n, err
}

// rawReader reads an object's content as stored, and verifies the digest at the end.
type rawReader struct{ *ObjectReader }

func (r rawReader) Read(b []byte) (int, error) {
	ahead, err := r.in.Peek(sha256.Size + 1)
	if len(ahead) <= sha256.Size { // only the digest is left
		switch {
		case !errors.Is(err, io.EOF):
			return 0, r.failed(err)
		case len(ahead) < sha256.Size:
			return 0, r.damaged("it is truncated")
		case !bytes.Equal(ahead, r.sum.Sum(nil)):
			return 0, r.damaged("its content does not match its digest")
		}
		return 0, io.EOF
	}
	// All buffered bytes except the last sha256.Size are certain to be content.
	n := min(len(b), r.in.Buffered()-sha256.Size)
	n, err = r.in.Read(b[:n])
	r.sum.Write(b[:n])
	if err != nil {
		return n, r.failed(err)
	}
	return n, nil
}

// Close closes the object.
func (r *ObjectReader) Close() error { return r.from.Close() }

// CountingReader reports the number of bytes read. It also stops when its context is canceled,
// because reads from a file ignore the context. It keeps any read error in Err, because a decoder
// that reads from it may return a different error.
type CountingReader struct {
	Context context.Context
	From    io.Reader
	Report  func(n int64)
	N       int64
	Err     error
}

func (c *CountingReader) Read(b []byte) (int, error) {
	if err := c.Context.Err(); err != nil {
		c.Err = err
		return 0, err
	}
	n, err := c.From.Read(b)
	c.N += int64(n)
	c.Report(c.N)
	if err != nil && !errors.Is(err, io.EOF) {
		c.Err = err
	}
	return n, err
}

// Authentic returns an object's header and reports whether the header proves that this cluster
// wrote the object under its current name. Anyone with write access can forge a name, but not the
// header of an encrypted object.
//
// An object that is missing, archived or encrypted with an unknown key is not authentic. An error
// means that the target failed.
func (a *Archive) Authentic(ctx context.Context, obj Object) (h Header, ok bool, err error) {
	if obj.Size < MinObjectBytes {
		return h, false, nil
	}
	if h, err = a.ReadHeader(ctx, obj); unreadable(err) || errors.Is(err, target.ErrNotFound) {
		return h, false, nil
	}
	return h, err == nil, err
}

// Intact is like Authentic, but reads the object to its end, where its digest is verified. It does not
// rely on the object's listed size.
func (a *Archive) Intact(ctx context.Context, obj Object) (bool, error) {
	obj.Size = 0
	r, err := a.OpenObject(ctx, obj)
	if err == nil {
		_, err = io.Copy(io.Discard, &CountingReader{Context: ctx, From: r, Report: func(int64) {}})
		err = errors.Join(err, r.Close())
	}
	if unreadable(err) || errors.Is(err, target.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// NewestAuthentic returns the last authentic object in the list, and its header. It examines at
// most the last maxHeaderReads objects, and returns false if none of them is authentic.
func (a *Archive) NewestAuthentic(ctx context.Context, objects []Object) (obj Object, h Header, ok bool, err error) {
	for i := len(objects) - 1; i >= max(len(objects)-maxHeaderReads, 0); i-- {
		if h, ok, err = a.Authentic(ctx, objects[i]); ok || err != nil {
			return objects[i], h, ok, err
		}
	}
	return obj, h, false, nil
}

// PeekHeader returns the header of the newest readable object in a listed generation. It needs no key, so the header
// may be unverified. If no object is readable, the header is zero, and the error is nil unless one is archived or
// the target has failed.
func (a *Archive) PeekHeader(ctx context.Context, g *Generation) (Header, error) {
	var archived error
	all := g.NewestFirst()
	for i, obj := range all {
		if obj.Kind == KindSegment && i >= maxHeaderReads {
			continue
		}
		h, err := a.ReadHeader(ctx, obj)
		unverified, lacksKey := errors.AsType[unverifiedError](err)
		switch {
		case lacksKey && unverified.header.Name == obj.Name():
			return unverified.header, nil
		case errors.Is(err, target.ErrArchived):
			archived = cmp.Or(archived, err)
		case !unreadable(err) && !errors.Is(err, target.ErrNotFound):
			return h, err
		}
	}
	return Header{}, archived
}

// PeekNewest is like PeekHeader for a whole target, but ignores archived objects. It lists only as many generations as
// it needs, so a member may call it.
func PeekNewest(ctx context.Context, at target.Target, keys Keys) (Header, error) {
	all, err := GenerationsAt(ctx, at)
	if err != nil {
		return Header{}, err
	}
	for _, g := range all {
		if err := g.ListRecent(ctx, at, 0); err != nil {
			return Header{}, err
		}
		h, err := (&Archive{Target: at, Keys: keys}).PeekHeader(ctx, &g)
		if h.Cluster != "" || err != nil && !errors.Is(err, target.ErrArchived) {
			return h, err
		}
	}
	return Header{}, nil
}

const (
	// MinObjectBytes is a lower bound on an object's size: two digests and the object's name.
	MinObjectBytes = 64 + 32 + 80
	// maxHeaderReads limits the search for a header, because a generation whose key is lost has thousands
	// of unreadable objects.
	maxHeaderReads = 64
)
