package target

import (
	"bytes"
	"context"
	"crypto/fips140"
	"crypto/md5"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
)

const (
	// partBytes is the size of one part of a multipart upload, and so the most that an upload holds
	// in memory. A Stream can ask for less.
	partBytes = 16 << 20
	// MinPartBytes is the smallest part that S3 accepts.
	MinPartBytes = 5 << 20
	// maxParts is S3's limit of 10,000 parts, less a margin for content that grows when it is compressed.
	maxParts = 9000
	// abortTimeout limits the request that aborts a failed upload. If it expires, RemoveIncomplete
	// cleans up later.
	abortTimeout = 2 * time.Second

	contentType = "application/octet-stream"
)

// A Stream is content of unknown size for Create, with the facts that a target needs to save memory.
// Create recognizes a Stream by its type, so the Stream must be the outermost reader.
type Stream struct {
	io.Reader
	MaxSize     int64 // an estimated upper bound
	BufferBytes int64 // memory that the upload should not exceed, unless the target needs more
}

// uploadPart is the body of one request. It is held in memory so that the request can be retried.
type uploadPart struct {
	data []byte
	last bool
	md5  [md5.Size]byte // required by buckets with Object Lock
}

// readPart fills buffer from content. It avoids io.ReadFull, whose io.ErrUnexpectedEOF cannot be
// distinguished from the same error returned by content.
func readPart(content io.Reader, buffer []byte) (p uploadPart, err error) {
	n := 0
	for n < len(buffer) && err == nil {
		var more int
		more, err = content.Read(buffer[n:])
		n += more
	}
	if err != nil && err != io.EOF { // a wrapped io.EOF is a failure
		return p, err
	}
	p = uploadPart{data: buffer[:n], last: err != nil}
	// Content-MD5 is only a checksum, so it is allowed in FIPS 140-only mode. The signature covers the SHA-256.
	fips140.WithoutEnforcement(func() { p.md5 = md5.Sum(p.data) })
	return p, nil
}

// digests returns the values of Content-MD5 and X-Amz-Content-Sha256. Supplying the latter signs
// the body as a whole. Chunked signing is avoided because some servers store the chunk signatures
// as content.
func (p uploadPart) digests() (md5Base64, sha256Hex string) {
	sum := sha256.Sum256(p.data)
	return base64.StdEncoding.EncodeToString(p.md5[:]), hex.EncodeToString(sum[:])
}

// Create implements Target. If it cannot use a conditional write, it first checks that the name is
// unused. That check is not atomic, so the later of two concurrent writers wins.
func (b *bucket) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	capacity := b.partBytes
	if s, ok := content.(Stream); ok {
		capacity = min(capacity, max(s.BufferBytes, MinPartBytes, s.MaxSize/maxParts))
	}
	if size >= 0 {
		capacity = min(capacity, size+1) // the extra byte detects the end of the content
	}
	buffer := make([]byte, capacity)
	first, err := readPart(content, buffer)
	switch {
	case err != nil:
		return err
	case size >= 0 && (first.last || capacity < b.partBytes) && int64(len(first.data)) != size:
		return fmt.Errorf("%s%s does not have the expected size of %d bytes", b.prefix, name, size)
	case first.last:
		return b.put(ctx, name, first)
	}
	return b.putMultipart(ctx, name, first, content)
}

// put uploads an object in a single request.
func (b *bucket) put(ctx context.Context, name string, p uploadPart) error {
	md5Base64, sha256Hex := p.digests()
	send := func(o minio.PutObjectOptions) error {
		if err := b.keys.refresh(ctx); err != nil {
			return err
		}
		_, err := b.client.PutObject(ctx, b.name, b.prefix+name, bytes.NewReader(p.data), int64(len(p.data)), md5Base64, sha256Hex, o)
		return err
	}
	plain := minio.PutObjectOptions{ContentType: contentType, DisableContentSha256: true}
	if !b.unconditional.Load() {
		conditional := plain
		conditional.SetMatchETagExcept("*")
		err := send(conditional)
		if errorResponse(err).StatusCode == http.StatusPreconditionFailed {
			if existing, err := b.stat(ctx, name); err == nil && existing.ETag == hex.EncodeToString(p.md5[:]) {
				return nil // an earlier attempt succeeded, but its response was lost
			}
			return fmt.Errorf("%s%s: %w", b.prefix, name, ErrExists)
		}
		if !notImplemented(err) {
			return b.explain(ctx, err)
		}
	}
	if err := b.checkAbsent(ctx, name); err != nil {
		return err
	}
	if err := send(plain); err != nil {
		return b.explain(ctx, err)
	}
	b.unconditional.Store(true)
	return nil
}

// putMultipart uploads an object in parts. The write is unconditional: S3 supports no condition on
// starting a multipart upload, and few servers support one on completing it.
func (b *bucket) putMultipart(ctx context.Context, name string, first uploadPart, rest io.Reader) (err error) {
	if err := b.checkAbsent(ctx, name); err != nil {
		return err
	}
	key := b.prefix + name
	id, err := b.client.NewMultipartUpload(ctx, b.name, key, minio.PutObjectOptions{ContentType: contentType})
	if err != nil {
		return b.explain(ctx, err)
	}
	defer func() {
		if err != nil {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortTimeout)
			defer cancel()
			_ = b.client.AbortMultipartUpload(ctx, b.name, key, id) // RemoveIncomplete tries again
		}
	}()
	sent, size, err := b.uploadParts(ctx, key, id, first, rest)
	if err != nil {
		return err
	}
	if err := b.keys.refresh(ctx); err != nil {
		return err
	}
	_, err = b.client.CompleteMultipartUpload(ctx, b.name, key, id, sent, minio.PutObjectOptions{})
	if err != nil {
		if existing, err := b.stat(ctx, name); err == nil && existing.Size == size {
			return nil // the upload completed, but the response was lost
		}
	}
	return b.explain(ctx, err)
}

// uploadParts uploads all parts of an object, starting with p. It reuses the buffer of p.
func (b *bucket) uploadParts(
	ctx context.Context, key, id string, p uploadPart, rest io.Reader,
) (sent []minio.CompletePart, size int64, err error) {
	for buffer := p.data; len(p.data) > 0; {
		if err := b.keys.refresh(ctx); err != nil {
			return nil, 0, err
		}
		o := minio.PutObjectPartOptions{DisableContentSha256: true}
		o.Md5Base64, o.Sha256Hex = p.digests()
		part, err := b.client.PutObjectPart(ctx, b.name, key, id, len(sent)+1, bytes.NewReader(p.data), int64(len(p.data)), o)
		if err != nil {
			return nil, 0, b.explain(ctx, err)
		}
		sent = append(sent, minio.CompletePart{PartNumber: part.PartNumber, ETag: part.ETag})
		size += part.Size
		if p.last {
			break
		}
		if p, err = readPart(rest, buffer); err != nil {
			return nil, 0, err
		}
	}
	return sent, size, nil
}

// checkAbsent returns ErrExists if the named object exists.
func (b *bucket) checkAbsent(ctx context.Context, name string) error {
	switch _, err := b.stat(ctx, name); {
	case err == nil:
		return fmt.Errorf("%s%s: %w", b.prefix, name, ErrExists)
	case errors.Is(err, ErrNotFound):
		return nil
	default:
		return err
	}
}

func (b *bucket) stat(ctx context.Context, name string) (minio.ObjectInfo, error) {
	if err := b.keys.refresh(ctx); err != nil {
		return minio.ObjectInfo{}, err
	}
	info, err := b.client.StatObject(ctx, b.name, b.prefix+name, minio.StatObjectOptions{})
	return info, b.explainObject(ctx, name, err)
}

// RemoveIncomplete implements Target. A server stores and bills the parts of a multipart upload
// until the upload is aborted.
func (b *bucket) RemoveIncomplete(ctx context.Context, before time.Time, ours func(name string) bool) error {
	for key, id := "", ""; ; {
		if err := b.keys.refresh(ctx); err != nil {
			return err
		}
		page, err := b.client.ListMultipartUploads(ctx, b.name, b.prefix, key, id, "", 0)
		if err != nil {
			return b.explainPermission(ctx, err, "s3:ListBucketMultipartUploads")
		}
		for _, u := range page.Uploads {
			if name, below := strings.CutPrefix(u.Key, b.prefix); !below || !ours(name) || !u.Initiated.Before(before) {
				continue
			}
			err := b.client.AbortMultipartUpload(ctx, b.name, u.Key, u.UploadID)
			if err != nil && errorResponse(err).Code != "NoSuchUpload" {
				return b.explainPermission(ctx, err, "s3:AbortMultipartUpload")
			}
		}
		if !page.IsTruncated || page.NextKeyMarker == key && page.NextUploadIDMarker == id {
			return nil
		}
		key = page.NextKeyMarker
		id = page.NextUploadIDMarker
	}
}

// explainPermission is like explain, but names the missing permission. Most example policies omit
// the permissions for incomplete uploads.
func (b *bucket) explainPermission(ctx context.Context, err error, permission string) error {
	if errorResponse(err).Code == "AccessDenied" {
		return fmt.Errorf("%w; grant %s, or let a lifecycle rule of the bucket abort incomplete uploads", b.explain(ctx, err), permission)
	}
	return b.explain(ctx, err)
}
