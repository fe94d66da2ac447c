package store

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"kvd/internal/testkit"
)

func TestPackedCopyContainsOnlyRows(t *testing.T) {
	check := func(err error) {
		t.Helper()
		testkit.Must(t, err)
	}
	f, _ := newFileWithHoles(t)
	want := AllRows(t, f)
	for _, secret := range []string{"the earlier secret", "the present secret"} {
		var b Batch
		b.Put(Meta, []byte("omitted"), []byte(secret))
		check(f.Commit(ConsistentIndex{10_001, 2}, &b))
	}
	image, err := f.Copy()
	check(err)
	defer image.Close()
	packed, err := image.Pack(func(b Bucket, key []byte) bool { return b == Meta && string(key) == "omitted" }, io.Discard)
	check(err)
	var plain, file bytes.Buffer
	_, err = image.WriteTo(&plain)
	check(err)
	n, err := packed.WriteTo(&file)
	check(err)
	for _, secret := range []string{"the earlier secret", "the present secret"} {
		if inPlain, inPacked := bytes.Contains(plain.Bytes(), []byte(secret)), bytes.Contains(file.Bytes(), []byte(secret)); !inPlain || inPacked {
			t.Errorf("%s is in the image: %v, in the packed file: %v", secret, inPlain, inPacked)
		}
	}
	if n != int64(file.Len()) || n != packed.Size() || n > image.Size()/2 {
		t.Errorf("%d bytes announced and %d written, of an image of %d that is mostly free", n, file.Len(), image.Size())
	}
	path := filepath.Join(t.TempDir(), "db")
	check(os.WriteFile(path, file.Bytes(), 0o600))
	if got := AllRows(t, open(t, path)); !slices.Equal(got, want) {
		t.Errorf("%d rows, which are not the %d of the original", len(got), len(want))
	}
	image.Abort()
	if _, err := packed.WriteTo(io.Discard); !errors.Is(err, ErrCopyAborted) {
		t.Errorf("%v after Abort", err)
	}
}
