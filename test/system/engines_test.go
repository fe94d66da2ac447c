package system

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	// inExamples begins a script that runs beside the example files.
	inExamples = "cd /srv/kvd/packaging/containers; "
	// anonymousRejected is the error for a request without a user while authentication is enabled.
	anonymousRejected = "user name is empty"
)

// An engineHost has a container engine, Go with its caches, and in /srv/kvd the files of a clone. Its network
// leads nowhere. The engines' tests are not parallel, because each keeps two CPUs busy at times.
type engineHost struct {
	*host
	network *oracle.Namespace
	image   string // the name under which archive is loaded
	archive string
}

func newEngineHost(t *testing.T, d debian, packages ...string) engineHost {
	t.Helper()
	kubernetes := os.Getenv("KVD_TEST_KUBERNETES")
	if kubernetes == "" {
		testkit.SkipExpected(t, "it needs container engines; make ci SUITE=hosts/engines runs it")
	}
	t.Setenv("SYSTEMD_NSPAWN_API_VFS_WRITABLE", "network") // The engines enable forwarding in the host's namespace.
	args := []string{
		"--system-call-filter=@keyring bpf", // for runc
		"--capability=CAP_NET_ADMIN",
		"--bind-ro=" + d.download(t, packages...) + ":/debs",
		"--bind-ro=" + testkit.Value(filepath.Abs("../.."))(t) + ":/source",
		"--bind-ro=" + os.Getenv("KVD_TEST_PACKAGES") + ":/dist",
		"--bind-ro=" + kubernetes + ":/kubernetes",
		"--bind-ro=" + goDirectory(t, "GOROOT") + ":/usr/local/go",
		"--bind-ro=" + goDirectory(t, "GOMODCACHE") + ":/root/go/pkg/mod",
		"--bind=" + goDirectory(t, "GOCACHE") + ":/root/.cache/go-build",
	}
	// The engines' overlays cannot be stored in the host's own overlay.
	for _, name := range []string{"docker", "containers", "containerd", "kubelet"} {
		args = append(args, "--bind="+upperLayerDir(t)+":/var/lib/"+name)
	}
	version := strings.TrimSpace(testkit.Read(t, "../../VERSION"))
	network := oracle.NewNetwork(t).Join("engine", "host0", "10.78.0.1")
	h := engineHost{
		host:    d.newHostIn(t, "engine", network.Name, args...),
		network: network,
		image:   "localhost/kvd:" + version,
		archive: "/dist/kvd-image-" + version + "-" + runtime.GOARCH + ".tar",
	}
	h.write("/etc/hosts", "127.0.0.1 localhost engine\n")
	h.write("/etc/resolv.conf", "nameserver "+network.Address+"\n") // Engines would default to a public server.
	h.run("apt-get install -y --no-install-recommends /debs/*.deb " + fixtures(t).deb)
	h.write("/root/tracked", testkit.Output(t, "git", "-C", "../..", "ls-files"))
	h.run("mkdir /srv/kvd && tar -c -C /source -T /root/tracked | tar -x -C /srv/kvd && ln -s /usr/local/go/bin/go /usr/bin")
	return h
}

func goDirectory(t *testing.T, variable string) string {
	t.Helper()
	return strings.TrimSpace(testkit.Output(t, "go", "env", variable))
}

// guideBlock returns the only shell block of the container guide that contains part, as a script that stops at an error.
func (h engineHost) guideBlock(part string) string {
	h.t.Helper()
	return "set -e; " + h.shellBlock("containers.md", part)
}

func (h engineHost) shellBlock(guide, part string) string {
	h.t.Helper()
	var found []string
	for _, rest := range strings.Split(testkit.Read(h.t, "../../docs/guides/"+guide), "```sh\n")[1:] {
		if block, _, _ := strings.Cut(rest, "```"); strings.Contains(block, part) {
			found = append(found, block)
		}
	}
	if len(found) != 1 {
		h.t.Fatalf("%d blocks of the guide contain %q, want 1", len(found), part)
	}
	return found[0]
}

// logOnFailure logs the output of a script if the test fails.
func (h engineHost) logOnFailure(script string) {
	h.t.Cleanup(func() {
		if h.t.Failed() {
			out, _ := h.try(script)
			h.t.Log(out)
		}
	})
}

// startWriter writes as root until the test ends. The endpoints must have a certificate for serverName.
func (h engineHost) startWriter(serverName string, endpoints ...string) *load {
	h.t.Helper()
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(h.run(inExamples + "cat secrets/server/ca.crt")))
	return startLoad(h.t, h.network, clientv3.Config{
		Endpoints:   endpoints,
		TLS:         &tls.Config{RootCAs: roots},
		DialOptions: []grpc.DialOption{grpc.WithAuthority(serverName)},
		DialTimeout: waitTimeout,
		Username:    "root",
		Password:    h.run(inExamples + "cat secrets/root-password"),
	})
}

// expectOnlyPeersAdmitted checks that a member's peer port accepts the peer certificate, but no client without a
// certificate, and none whose certificate has the same names from the CA that applications trust.
func (h engineHost) expectOnlyPeersAdmitted(address string) {
	h.t.Helper()
	h.run(inExamples + `openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kvd-peer \
		-CA secrets/server/ca.crt -CAkey secrets/server-ca.key -addext subjectAltName=DNS:kvd1 -keyout /root/app.key -out /root/app.crt`)
	request := "curl -sS --cacert secrets/peer/ca.crt --resolve kvd1:2380:" + address + " https://kvd1:2380/members"
	h.expect(inExamples+request+" --cert secrets/peer/tls.crt --key secrets/peer/tls.key", "peerURLs")
	h.run(inExamples + "! " + request)
	h.run(inExamples + "! " + request + " --cert /root/app.crt --key /root/app.key")
}

// expectRenewal runs a script, after which the member at address must present new certificates from the same CAs.
func (h engineHost) expectRenewal(script, address string) {
	h.t.Helper()
	h.run(inExamples + "cp -r secrets /root/before; " + script)
	h.run(inExamples + "diff -r --exclude=tls.crt secrets /root/before")
	for side, port := range map[string]string{"server": "2379", "peer": "2380"} {
		serial := h.run(inExamples + "openssl x509 -noout -serial -in secrets/" + side + "/tls.crt")
		h.expectNot("openssl x509 -noout -serial -in /root/before/"+side+"/tls.crt", serial)
		h.waitFor("openssl s_client -connect "+address+":"+port+" | openssl x509 -noout -serial", serial)
	}
}
