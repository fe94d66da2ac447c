package main

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/cmd/internal/cli"
	"kvd/internal/atomicfile"
)

// outputDirectory is where files with secrets are written.
type outputDirectory string

func (d outputDirectory) path(name string) string { return filepath.Join(string(d), name) }

// makeOutputDirectory creates a directory that only its owner may enter, unless it exists.
func makeOutputDirectory(dir string) (outputDirectory, error) {
	path, err := filepath.Abs(dir)
	if err == nil {
		err = os.MkdirAll(path, 0o700)
	}
	return outputDirectory(path), withExitCode(cli.ExitIO, err)
}

// write replaces a file at one moment. Only its owner may read it.
func (d outputDirectory) write(name string, text []byte) error {
	return atomicfile.Write(d.path(name), text, atomicfile.Options{})
}

// unsavedKey is a key whose file is written once there is a certificate for it.
type unsavedKey struct {
	dir  outputDirectory
	name string
	text []byte // nil: it is there
}

func (k *unsavedKey) save() error {
	if k.text == nil {
		return nil
	}
	return k.dir.write(k.name, k.text)
}

// key returns the key in a file, or a new one, and a request for its certificate.
func (d outputDirectory) key(name, of string) (*unsavedKey, []byte, error) {
	text, err := os.ReadFile(d.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		fresh, request, err := newClientKey(of)
		return &unsavedKey{d, name, fresh}, request, err
	}
	if err != nil {
		return nil, nil, err
	}
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, nil, fmt.Errorf("%s is no key in PEM: move it away, or choose another directory", d.path(name))
	}
	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	signer, ok := parsed.(crypto.Signer)
	if err != nil || !ok {
		return nil, nil, fmt.Errorf("%s is no key that can be used (%w): move it away, or choose another directory", d.path(name), err)
	}
	request, err := requestFor(signer, of)
	return &unsavedKey{dir: d, name: name}, request, err
}

// newClientKey makes a key in PEM, and a request for its certificate.
func newClientKey(name string) (key, request []byte, err error) {
	made, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(made)
	if err != nil {
		return nil, nil, err
	}
	request, err = requestFor(made, name)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), request, err
}

func requestFor(key crypto.Signer, name string) ([]byte, error) {
	return x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: name}}, key)
}

// checkFilesOf returns why a user cannot have the files NAME.crt and NAME.key. taken are names that others have
// beside them.
func checkFilesOf(user string, taken ...string) error {
	if user == "" || strings.ContainsAny(user, "/ \t\n") || user[0] == '.' {
		return fmt.Errorf("%q is no name for a user with files", user)
	}
	if user == "ca" || slices.Contains(taken, user) {
		return fmt.Errorf("the files of a user %s would replace others of that name: choose another name", user)
	}
	return nil
}
