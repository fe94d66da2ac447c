package compat

import (
	"archive/tar"
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/ulikunitz/xz"

	"kvd/internal/testkit"
)

// packed is a file of an archive without the zeros at its end, of which the log
// of a member has 64 MB.
type packed struct {
	name string
	used []byte
	size int64
}

// dataDir returns the files of the recorded data directory, unpacked once for all tests.
var dataDir = sync.OnceValues(func() (all []packed, err error) {
	f, err := os.Open(filepath.Join(kubernetesFiles, "data-dir.tar.xz"))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	plain, err := xz.NewReader(bufio.NewReader(f)) // which reads one byte at a time
	if err != nil {
		return nil, err
	}
	for files := tar.NewReader(plain); ; {
		h, err := files.Next()
		if errors.Is(err, io.EOF) {
			return all, nil
		}
		if err != nil {
			return nil, err
		}
		if h.Typeflag == tar.TypeDir {
			continue
		}
		content := make([]byte, h.Size)
		if _, err := io.ReadFull(files, content); err != nil {
			return nil, fmt.Errorf("%s: %w", h.Name, err)
		}
		all = append(all, packed{h.Name, bytes.Clone(bytes.TrimRight(content, "\x00")), h.Size})
	}
})

// unpackDataDir writes the recorded data directory to dir.
func unpackDataDir(t *testing.T, dir string) {
	t.Helper()
	all := testkit.Value(dataDir())(t)
	testkit.Must(t, os.MkdirAll(dir, 0o700))
	root := testkit.Value(os.OpenRoot(dir))(t)
	defer root.Close()
	for _, one := range all {
		if err := one.writeTo(root); err != nil {
			t.Fatalf("%s: %v", one.name, err)
		}
	}
}

func (p packed) writeTo(root *os.Root) error {
	if err := root.MkdirAll(filepath.Dir(p.name), 0o700); err != nil {
		return err
	}
	f, err := root.OpenFile(p.name, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := f.Write(p.used); err != nil {
		return err
	}
	return f.Truncate(p.size) // zeros take no space
}

// unpackFile writes what a .xz file holds.
func unpackFile(t *testing.T, archive, file string) {
	t.Helper()
	f := testkit.Value(os.Open(archive))(t)
	defer f.Close()
	plain, err := xz.NewReader(bufio.NewReader(f)) // which reads one byte at a time
	if err != nil {
		t.Fatalf("%s: %v", archive, err)
	}
	out := testkit.Value(os.Create(file))(t)
	defer out.Close()
	if _, err := io.Copy(out, plain); err != nil {
		t.Fatalf("%s: %v", archive, err)
	}
}
