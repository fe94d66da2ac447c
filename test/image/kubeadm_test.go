package image

import (
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The manifests in testdata use this address and these directories.
const (
	nodeAddress = "10.0.0.1"
	dataDir     = "/var/lib/etcd"
	pkiDir      = "/etc/kubernetes/pki/etcd"
)

// staticPod holds the parts of kubeadm's manifest that the tests use.
type staticPod struct {
	Command      []string
	VolumeMounts []struct{ MountPath string }
	Ports        []struct{ ContainerPort int }

	StartupProbe, LivenessProbe, ReadinessProbe httpProbe
}

type httpProbe struct {
	HTTPGet struct{ Scheme, Host, Path string }
}

func readManifest(t *testing.T, name string) staticPod {
	var manifest struct {
		Spec struct{ Containers []staticPod }
	}
	testkit.Must(t, yaml.Unmarshal([]byte(testkit.Read(t, filepath.Join("testdata", name))), &manifest))
	return manifest.Spec.Containers[0]
}

// newPKI returns a directory with the certificates that kubeadm creates for etcd.
func newPKI(t *testing.T, user int) string {
	dir := volume(t, user, 0o755)
	ca := testkit.NewCA(t)
	files := map[string]string{"ca.crt": ca.CertFile}
	for _, name := range []string{"server", "peer", "healthcheck-client"} {
		cert := ca.Issue(name, testkit.Hosts("127.0.0.1", nodeAddress), testkit.Usage(x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth))
		files[name+".crt"] = cert.CertFile
		files[name+".key"] = cert.KeyFile
	}
	for name, source := range files {
		testkit.Must(t, os.WriteFile(filepath.Join(dir, name), []byte(testkit.Read(t, source)), 0o600))
		testkit.Must(t, os.Chown(filepath.Join(dir, name), user, user))
	}
	return dir
}

// etcdctl returns the command line that the Kubernetes documentation uses on a control plane node.
func etcdctl(args ...string) []string {
	return slices.Concat([]string{
		"etcdctl", "--endpoints=https://" + nodeAddress + ":2379", "--cacert=" + pkiDir + "/ca.crt",
		"--cert=" + pkiDir + "/healthcheck-client.crt", "--key=" + pkiDir + "/healthcheck-client.key",
	}, args)
}

func TestKubeadmPodMovesToTheImageAndBack(t *testing.T) {
	t.Parallel()
	ours := kvdImage(t)
	for _, c := range []struct {
		manifest string
		etcd     func(testing.TB) oracle.Binary
		user     int
	}{
		{"kubeadm-etcd-3.5.yaml", oracle.Etcd35Latest, 0},
		{"kubeadm-etcd-3.6.yaml", oracle.Etcd36, anyUser}, // as with kubeadm's RootlessControlPlane
	} {
		t.Run(c.manifest, func(t *testing.T) {
			manifest := readManifest(t, c.manifest)
			theirs := etcdImage(t, c.etcd(t))
			server := pod{network: oracle.NewNetwork(t).Join("node1", "eth0", nodeAddress).Name, user: c.user, command: manifest.Command}
			volumes := map[string]string{dataDir: volume(t, c.user, 0o700), pkiDir: newPKI(t, c.user)}
			for _, m := range manifest.VolumeMounts {
				server.mounts = append(server.mounts, bind(volumes[m.MountPath], m.MountPath, "rw"))
			}
			client := server
			client.image = ours

			var written []string
			for i, img := range []image{theirs, ours, theirs} {
				server.image = img
				running := server.start(t)
				for _, p := range []httpProbe{manifest.StartupProbe, manifest.LivenessProbe, manifest.ReadinessProbe} {
					running.probe(fmt.Sprintf("%s://%s:%d%s", p.HTTPGet.Scheme, p.HTTPGet.Host, manifest.Ports[0].ContainerPort, p.HTTPGet.Path))
				}
				written = append(written, fmt.Sprint("value", i))
				client.retry(t, etcdctl("put", fmt.Sprint("/registry/", i), written[i])...)
				got := strings.Fields(client.retry(t, etcdctl("get", "--prefix", "/registry/", "--print-value-only")...))
				if !slices.Equal(got, written) {
					t.Fatalf("got %q, want %q", got, written)
				}
				if img.rootFS != ours.rootFS {
					running.stop() // etcd's exit status after SIGTERM varies
					continue
				}
				// kubeadm checks the status and the member list before an upgrade or a join.
				testkit.Contains(t, running.retry(etcdctl("member", "list")...), "node1", "https://"+nodeAddress+":2380")
				running.retry(etcdctl("endpoint", "status", "--cluster")...)
				running.retry(etcdctl("snapshot", "save", dataDir+"/backup.db")...)
				running.retry("etcdutl", "--write-out=table", "snapshot", "status", dataDir+"/backup.db")
				testkit.Must(t, running.stop())
			}
		})
	}
}
