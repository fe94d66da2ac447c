package image

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestSettingsThatRelyOnBitnamisDefaultsCauseWarnings(t *testing.T) {
	t.Parallel()
	const (
		data    = "ETCD_DATA_DIR=/bitnami/etcd/data"
		oldData = "ETCD_DATA_DIR=/opt/bitnami/etcd/data"
		listen  = "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379"
		remote  = listen + " ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379"
	)
	// The cases share the container's layer, so the later ones find the first one's data in it, as after a restart.
	img, network := kvdImage(t), oracle.NewNetwork(t).Add("host").Name
	for _, c := range []struct{ name, volumes, env, advice string }{
		{"settings for etcd's image", "/opt", "", ""},
		{"an empty volume", "/bitnami/etcd", "", data + " " + listen},
		{"the advice is followed", "/bitnami/etcd", data + " " + remote, ""},
		{"an older image's volume", "/opt/bitnami/etcd/data", remote, oldData},
		{"the data has another volume", "/bitnami " + dataDir, remote, ""},
		{"only a variable", "", "ALLOW_NONE_AUTHENTICATION=yes", listen},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := pod{image: img, network: network, writable: true, env: strings.Fields(c.env)}
			for _, path := range strings.Fields(c.volumes) {
				p.mounts = append(p.mounts, bind(volume(t, 0, 0o755), path, "rw"))
			}
			member := p.start(t)
			member.probe("http://127.0.0.1:2379/readyz")
			findings := member.retry("kvctl", "doctor", "-w", "json")
			if status := member.retry("etcdctl", "endpoint", "status", "-w", "json"); strings.Contains(status, "Bitnami") {
				t.Errorf("etcd's clients receive the warning as an error: %s", status)
			}
			testkit.Eventually(t, "the verdict is healthy", func() bool {
				return strings.Contains(member.retry("kvctl", "status"), "healthy: ")
			})
			testkit.Must(t, member.stop())
			for _, text := range []string{findings, member.log.String()} {
				for _, setting := range []string{data, oldData, listen} {
					if want := strings.Contains(c.advice, setting); strings.Contains(text, "set "+setting) != want {
						t.Errorf("advice to set %s is wanted: %v; got:\n%s", setting, want, text)
					}
				}
			}
		})
	}
}

func TestAFirstStartDoesNotLeaveBitnamisVolumeUnused(t *testing.T) {
	t.Parallel()
	img, network := kvdImage(t), oracle.NewNetwork(t).Add("host").Name
	for path, advice := range map[string]string{
		"/bitnami/etcd":          "set ETCD_DATA_DIR=/bitnami/etcd/data",
		"/opt/bitnami/etcd/data": "set ETCD_DATA_DIR=/opt/bitnami/etcd/data",
	} {
		p := pod{image: img, network: network, writable: true, mounts: []mount{bind(volume(t, 0, 0o755), path, "rw")}}
		out, err := p.start(t).wait()
		if err == nil {
			t.Errorf("the container has succeeded without using %s", path)
		}
		testkit.Contains(t, out, advice)
	}
}
