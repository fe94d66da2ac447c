// Package certdir reads and renews the directory that "kvctl client-certificate" writes. With one user's files and
// a list of endpoints, the directory is all that a client needs to connect, and kvctl calls it a context.
package certdir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/base/pemfile"
	"kvd/internal/base/textfile"
	"kvd/internal/pki/clientcert"
)

// SystemParent holds the directories that kvd-renew@.timer renews.
const SystemParent = "/etc/kvctl"

// The files beside USER.crt and USER.key.
const (
	caFile        = "ca.crt"
	endpointsFile = "endpoints"
	// reloadMarker exists from a renewal until kvd-renew@.service has requested the application's reload.
	reloadMarker = "reload-pending"
)

// Dir is a certificate directory.
type Dir struct {
	Path      string
	User      string
	Endpoints []string
}

// Find opens a context. A name that contains a slash is a path, and so is ".". Any other is looked up in the parents,
// in their order.
func Find(name string, parents ...string) (*Dir, error) {
	if name == "." || strings.Contains(name, "/") {
		return open(name, os.DirFS(name))
	}
	for _, parent := range parents {
		path := filepath.Join(parent, name)
		if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
			return open(path, os.DirFS(path))
		}
	}
	return nil, fmt.Errorf("there is no directory of that name in %s; copy one from \"kvctl client-certificate --for=kvctl\" there, "+
		"or give a path such as ./%s", strings.Join(parents, " or "), name)
}

func open(path string, files fs.FS) (*Dir, error) {
	users, err := usersIn(files)
	// Certificates that are added later must not stop a renewal.
	renewable := slices.DeleteFunc(slices.Clone(users), func(user string) bool {
		text, _ := readPEM(files, user+".crt") // An unreadable file is not renewable.
		return !clientcert.IsRenewablePEM(text)
	})
	if len(renewable) == 1 {
		users = renewable
	}
	switch {
	case err != nil:
		return nil, fmt.Errorf("read %s: %w", path, err)
	case len(users) == 0:
		return nil, fmt.Errorf("%s has no pair of USER.crt and USER.key; copy all files that \"kvctl client-certificate\" wrote", path)
	case len(users) > 1:
		return nil, fmt.Errorf("%s has the files of several users (%s); give each its own directory", path, strings.Join(users, ", "))
	}
	endpoints, err := readEndpoints(files)
	if errors.Is(err, fs.ErrNotExist) && len(renewable) == 0 {
		return nil, fmt.Errorf("%s has no file %q, and its certificate is not renewable; issue one with --renewable or --for=kvctl",
			path, endpointsFile)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w; the file must list the members' client URLs, one per line", filepath.Join(path, endpointsFile), err)
	}
	return &Dir{Path: path, User: users[0], Endpoints: endpoints}, nil
}

// readPEM is like pemfile.Read, but reads through files, which confines a renewal to its directory.
func readPEM(files fs.FS, name string) ([]byte, error) {
	data, err := bounded.ReadFS(files, name)
	return pemfile.Normalize(data), err
}

// CA returns the path of the trust bundle.
func (d *Dir) CA() string { return filepath.Join(d.Path, caFile) }

// Cert returns the path of the certificate.
func (d *Dir) Cert() string { return filepath.Join(d.Path, d.User+".crt") }

// Key returns the path of the private key.
func (d *Dir) Key() string { return filepath.Join(d.Path, d.User+".key") }

// CheckExclusive returns an error if the directory has another user's files.
func (d *Dir) CheckExclusive() error {
	users, err := usersIn(os.DirFS(d.Path))
	if i := slices.IndexFunc(users, func(user string) bool { return user != d.User }); i >= 0 {
		return fmt.Errorf("%s already has %s.crt and its key; choose a --dir for %s alone", d.Path, users[i], d.User)
	}
	return err
}

// SaveEndpoints writes the endpoints that use TLS.
func (d *Dir) SaveEndpoints() error {
	path := filepath.Join(d.Path, endpointsFile)
	secure := slices.DeleteFunc(slices.Clone(d.Endpoints), func(e string) bool { return !strings.HasPrefix(e, "https://") })
	if len(secure) == 0 {
		return fmt.Errorf("no member advertises an https:// client URL; list the members' addresses in %s", path)
	}
	return atomicfile.Write(path, formatEndpoints(secure), atomicfile.Options{Mode: 0o644})
}

// usersIn returns the users that have both a certificate and a key. It ignores hidden files, such as those that
// macOS adds to an archive.
func usersIn(files fs.FS) (users []string, err error) {
	entries, err := fs.ReadDir(files, ".")
	for _, e := range entries {
		user, isCert := strings.CutSuffix(e.Name(), ".crt")
		hasKey := slices.ContainsFunc(entries, func(other fs.DirEntry) bool { return other.Name() == user+".key" })
		if isCert && hasKey && e.Name() != caFile && !strings.HasPrefix(user, ".") {
			users = append(users, user)
		}
	}
	return users, err
}

// readEndpoints also accepts what an operator may type: comments, commas, and addresses without a scheme.
func readEndpoints(files fs.FS) (endpoints []string, err error) {
	text, err := bounded.ReadFS(files, endpointsFile)
	if err != nil {
		return nil, err
	}
	text, err = textfile.Decode(text)
	if err != nil {
		return nil, err
	}
	for line := range strings.Lines(strings.ReplaceAll(string(text), "\r", "\n")) {
		line, _, _ = strings.Cut(line, "#")
		for endpoint := range strings.FieldsSeq(strings.ReplaceAll(line, ",", " ")) {
			address := strings.TrimSuffix(strings.TrimPrefix(endpoint, "https://"), "/")
			if strings.Contains(address, "/") || !strings.Contains(address, ":") {
				return nil, fmt.Errorf("%.100q does not have the form https://HOST:PORT", endpoint)
			}
			endpoints = append(endpoints, "https://"+address)
		}
	}
	if len(endpoints) == 0 {
		return nil, errors.New("there is no endpoint")
	}
	return endpoints, nil
}

func formatEndpoints(endpoints []string) []byte { return []byte(strings.Join(endpoints, "\n") + "\n") }
