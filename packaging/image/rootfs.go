//go:build packaging

package main

import (
	"archive/tar"
	"bytes"
	"encoding/pem"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"time"

	"golang.org/x/crypto/x509roots/fallback/bundle"
)

// These paths are the same as in etcd's image.
const (
	binDir  = "/usr/local/bin"
	workDir = "/var/lib/etcd"
)

// users lets a container's settings name its user. An engine also looks up a numeric user here, so each
// has the group and the home that Docker gives an unlisted user: 0 and /. Podman gives it another home, so
// the examples' user 65532 stays unlisted. The comment field is credential.imageUserComment.
const users = `root:x:0:0:kvd image:/:/sbin/nologin
nobody:x:65534:0:kvd image:/:/sbin/nologin
`

// groups lists no members, because an engine would give them a supplementary group.
const groups = `root:x:0:
nobody:x:65534:
nogroup:x:65534:
`

// entry is a member of a tar archive. It belongs to root.
type entry struct {
	header tar.Header
	data   []byte
}

func file(name string, mode int64, data []byte) entry {
	return entry{tar.Header{Typeflag: tar.TypeReg, Name: name, Mode: mode, Size: int64(len(data))}, data}
}

func directory(name string, mode int64) entry {
	return entry{header: tar.Header{Typeflag: tar.TypeDir, Name: name + "/", Mode: mode}}
}

// alias returns a hard link to a program that precedes it in the archive. A symbolic link would dangle
// once "docker cp" has copied it out.
func alias(name, program string) entry {
	return entry{header: tar.Header{Typeflag: tar.TypeLink, Name: binDir + "/" + name, Mode: 0o755, Linkname: binDir[1:] + "/" + program}}
}

// rootFS returns the files of the image for an architecture.
func (r release) rootFS(arch string) ([]entry, error) {
	entries := []entry{
		// Any user may create a data directory, also in a volume that inherits this mode.
		directory(workDir, 0o1777),
		directory("/var/backups/kvd", 0o1777), // A new volume copies the mode of its mount point.
		directory("/tmp", 0o1777),
		file("/etc/ssl/certs/ca-certificates.crt", 0o644, rootCertificates()),
		file("/etc/passwd", 0o644, []byte(users)),
		file("/etc/group", 0o644, []byte(groups)),
		file("/.kvd-image", 0o644, nil), // for datadir.InImage
	}
	for _, program := range []string{"kvd", "kvctl"} {
		binary, err := os.ReadFile(filepath.Join(r.dist, arch, program))
		if err != nil {
			return nil, err
		}
		if err := makeStatic(binary); err != nil {
			return nil, fmt.Errorf("make %s static: %w", program, err)
		}
		entries = append(entries, file(binDir+"/"+program, 0o755, binary))
	}
	entries = append(entries, alias("etcd", "kvd"), alias("etcdctl", "kvctl"), alias("etcdutl", "kvd"))
	for _, license := range []string{"LICENSE", filepath.Join(r.dist, "made", "THIRD-PARTY.gz")} {
		text, err := os.ReadFile(license)
		if err != nil {
			return nil, err
		}
		entries = append(entries, file("/usr/share/doc/kvd/"+filepath.Base(license), 0o644, text))
	}
	return entries, nil
}

// rootCertificates returns Mozilla's root certificates, which a backup to S3 needs. It omits those
// that are trusted only with a constraint, because a PEM file cannot express one.
func rootCertificates() []byte {
	var all []byte
	for root := range bundle.Roots() {
		if root.Constraint == nil {
			all = append(all, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})...)
		}
	}
	return all
}

// archive returns a tar archive of the entries, whose names are absolute. It adds their parent
// directories, and gives everything the same modification time.
func archive(entries []entry, modified time.Time) ([]byte, error) {
	var out bytes.Buffer
	w := tar.NewWriter(&out)
	written := map[string]bool{"/": true}
	var write func(e entry) error
	write = func(e entry) error {
		name := path.Clean(e.header.Name)
		if written[name] {
			return nil
		}
		written[name] = true
		if err := write(directory(path.Dir(name), 0o755)); err != nil {
			return err
		}
		e.header.Name = e.header.Name[1:]
		e.header.ModTime = modified
		if err := w.WriteHeader(&e.header); err != nil {
			return err
		}
		_, err := w.Write(e.data)
		return err
	}
	for _, e := range entries {
		if err := write(e); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return out.Bytes(), err
}
