package image

import (
	"crypto/x509"
	"debug/elf"
	"encoding/json"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestEveryArchitectureHasStaticBinariesInBothFormats(t *testing.T) {
	t.Parallel()
	all := archive(t)
	var index struct {
		Manifests []struct{ Platform struct{ Architecture string } }
	}
	testkit.Must(t, json.Unmarshal([]byte(testkit.Output(t, "skopeo", "inspect", "--raw", "oci-archive:"+all+":"+version())), &index))
	if len(index.Manifests) == 0 {
		t.Fatal("the index lists no architecture")
	}
	for _, m := range index.Manifests {
		arch := m.Platform.Architecture
		t.Run(arch, func(t *testing.T) {
			single := strings.TrimSuffix(all, ".tar") + "-" + arch + ".tar"
			testkit.Contains(t, testkit.Output(t, "skopeo", "list-tags", "docker-archive:"+single), ":"+version(), "/etcd:"+etcdTag())
			testkit.Contains(t, testkit.Output(t, "skopeo", "inspect", "--config", "docker-archive:"+single), `"`+arch+`"`)

			img := unpack(t, "oci-archive:"+all+":"+version(), arch)
			if !x509.NewCertPool().AppendCertsFromPEM([]byte(testkit.Read(t, filepath.Join(img.rootFS, "etc/ssl/certs/ca-certificates.crt")))) {
				t.Error("the image has no root certificates")
			}
			for _, name := range []string{"kvd", "kvctl"} {
				path := filepath.Join(img.rootFS, "usr/local/bin", name)
				checkStatic(t, path)
				if name == "kvd" && strings.Contains(testkit.Read(t, path), "text/template.(*state).evalField") {
					t.Error("kvd executes templates, so the linker has kept every exported method; see BUILD in the Makefile")
				}
				if arch == "arm64" && runtime.GOARCH != arch {
					testkit.Need(t, "qemu-user-static", "qemu-aarch64-static")
					testkit.Contains(t, testkit.Output(t, "qemu-aarch64-static", path, "version"), version())
				}
			}
		})
	}
}

// checkStatic checks that a program needs no dynamic loader, and that only its data is writable.
func checkStatic(t *testing.T, path string) {
	f := testkit.Value(elf.Open(path))(t)
	defer f.Close()
	if f.Type != elf.ET_EXEC || slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP }) {
		t.Errorf("%s is not a static executable", path)
	}
	for _, p := range f.Progs {
		if p.Type == elf.PT_LOAD && p.Flags&elf.PF_W != 0 && p.Vaddr+p.Memsz <= f.Section(".data").Addr {
			t.Errorf("%s: the segment at %#x is writable", path, p.Vaddr)
		}
	}
}

func TestDefaultCommandServesAsAnyUser(t *testing.T) {
	t.Parallel()
	img := kvdImage(t)
	// Docker gives a new volume the owner and mode of the directory that it covers.
	data := volume(t, 0, testkit.Value(os.Stat(filepath.Join(img.rootFS, "var/lib/etcd")))(t).Mode())
	c := pod{
		image: img, network: oracle.NewNetwork(t).Add("host").Name, user: anyUser,
		env:    []string{"GODEBUG=fips140=on"}, // Go then verifies the checksum of its cryptographic module
		mounts: []mount{bind(data, "/var/lib/etcd", "rw")},
	}.start(t)
	c.probe("http://127.0.0.1:2379/readyz")
	c.retry("etcdctl", "put", "greeting", "hello")
	testkit.Contains(t, c.retry("kvctl", "get", "greeting"), "hello")
	testkit.Contains(t, c.retry("etcd", "--version"), "etcd Version: "+member.EtcdVersion, "kvd Version: "+version())
	c.retry("etcdctl", "snapshot", "save", "backup.db")
	testkit.Value(c.exec("etcdutl", "snapshot", "restore", "backup.db", "--data-dir=restored"))(t)
	testkit.Must(t, c.stop())
	for _, dir := range []string{"default.etcd", "restored"} {
		testkit.Value(os.Stat(filepath.Join(data, dir, "member", "snap", "db")))(t)
	}
}

func TestTheDataOfBitnamisImageIsNotHidden(t *testing.T) {
	t.Parallel()
	p := pod{
		image: kvdImage(t), network: oracle.NewNetwork(t).Add("host").Name, user: anyUser,
		mounts: []mount{bind(volume(t, anyUser, 0o700), "/bitnami/etcd", "rw"), bind(volume(t, anyUser, 0o700), "/var/lib/etcd", "rw")},
	}
	configured := p
	configured.env = []string{"ETCD_DATA_DIR=/bitnami/etcd/data"}
	c := configured.start(t)
	c.retry("etcdctl", "put", "greeting", "hello")
	testkit.Must(t, c.stop())

	out, err := p.start(t).wait()
	if err == nil {
		t.Error("the container has succeeded without its data")
	}
	testkit.Contains(t, out, configured.env[0])
	testkit.Contains(t, configured.start(t).retry("etcdctl", "get", "greeting"), "hello")
}
