package adminclient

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

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/pemfile"
	"kvd/internal/storage/vfs"
)

// A FileError is an error in reading or writing a local file, as opposed to an error from the member.
type FileError struct{ Err error }

func (e *FileError) Error() string { return e.Err.Error() }
func (e *FileError) Unwrap() error { return e.Err }

// fileError wraps err in a FileError. It returns nil if err is nil.
func fileError(err error) error {
	if err == nil {
		return nil
	}
	return &FileError{err}
}

// OutputDir is a directory that receives private keys and certificates.
type OutputDir string

// Path returns the path of a file in the directory.
func (d OutputDir) Path(name string) string { return filepath.Join(string(d), name) }

// MakeOutputDir creates a directory that only its owner can access. An existing directory is left
// as it is.
func MakeOutputDir(dir string) (OutputDir, error) {
	path, err := filepath.Abs(dir)
	if err == nil {
		err = os.MkdirAll(path, 0o700)
	}
	return OutputDir(path), fileError(err)
}

func (d OutputDir) has(name string) bool { return vfs.Exists(d.Path(name)) }

// write atomically writes a file. Only its owner can read a new file.
func (d OutputDir) write(name string, text []byte) error {
	return atomicfile.Write(d.Path(name), text, atomicfile.Options{})
}

// unsavedKey is a private key that is written to its file only after a certificate has been issued
// for it.
type unsavedKey struct {
	dir  OutputDir
	name string
	text []byte // nil if the file already exists
}

func (k *unsavedKey) save() error {
	if k.text == nil {
		return nil
	}
	return k.dir.write(k.name, k.text)
}

// key loads the private key from the named file, or generates one if the file is missing or empty.
// It also returns a certificate signing request for that key.
func (d OutputDir) key(name, of string) (*unsavedKey, []byte, error) {
	text, err := pemfile.Read(d.Path(name))
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(text) == 0 {
		fresh, request, err := newClientKey(of)
		return &unsavedKey{d, name, fresh}, request, err
	}
	if err != nil {
		return nil, nil, err
	}
	request, err := requestForPEM(d.Path(name), text, of)
	return &unsavedKey{dir: d, name: name}, request, err
}

// requestForPEM returns a certificate signing request for the key that was read from path.
func requestForPEM(path string, text []byte, of string) ([]byte, error) {
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, fmt.Errorf("%s is not a PEM-encoded key; move it away or choose another directory", path)
	}
	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	signer, ok := parsed.(crypto.Signer)
	if err != nil || !ok {
		return nil, fmt.Errorf("%s is not a usable private key (%w); move it away or choose another directory", path, err)
	}
	return requestFor(signer, of)
}

// newClientKey generates a private key in PEM, and a certificate signing request for it.
func newClientKey(name string) (key, request []byte, err error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		return nil, nil, err
	}
	request, err = requestFor(private, name)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), request, err
}

func requestFor(key crypto.Signer, name string) ([]byte, error) {
	return x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: name}}, key)
}

// CheckUserName returns an error if USER.crt and USER.key are not usable file names for a user. The
// remaining arguments are the base names of other files that will be written to the same directory.
func CheckUserName(user string, taken ...string) error {
	if user == "" || strings.ContainsAny(user, "/ \t\n") || user[0] == '.' {
		return fmt.Errorf("the user name %q cannot be used as a file name", user)
	}
	if user == "ca" || slices.Contains(taken, user) {
		return fmt.Errorf("the files for user %s would overwrite other files with that name; choose another name", user)
	}
	return nil
}
