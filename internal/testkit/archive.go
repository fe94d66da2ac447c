package testkit

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// Unpack returns the files of a .tar.gz archive, keyed by their paths below the top directory.
func Unpack(t *testing.T, packed []byte) map[string]string {
	t.Helper()
	plain := Value(gzip.NewReader(bytes.NewReader(packed)))(t)
	files := map[string]string{}
	for in := tar.NewReader(plain); ; {
		header, err := in.Next()
		if errors.Is(err, io.EOF) {
			return files
		}
		Must(t, err)
		text := Value(io.ReadAll(in))(t)
		_, name, _ := strings.Cut(header.Name, "/")
		files[name] = string(text)
	}
}

// Gunzip decompresses a file into a temporary directory, and returns the path of the result.
func Gunzip(t *testing.T, name string) string {
	t.Helper()
	plain := Value(gzip.NewReader(strings.NewReader(Read(t, name))))(t)
	path := filepath.Join(t.TempDir(), "db")
	Must(t, os.WriteFile(path, Value(io.ReadAll(plain))(t), 0o600))
	return path
}
