package previous

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// An upgradeNote justifies a note in CHANGELOG.md: one script has a wrong result with an earlier release, and the
// right one with this version.
type upgradeNote struct {
	begins       string // the first words of the note
	release      string // one of RELEASES in the Makefile
	script       func(t *testing.T, kvd, kvctl oracle.Binary) (result string)
	wrong, right string
}

func upgradeNotes() []upgradeNote {
	return []upgradeNote{
		{
			begins: "`kvctl cluster certificates` lists the current", release: "1.12.0", script: readTheFirstCertificate,
			wrong: "the replaced certificate", right: "the current certificate",
		},
		{
			begins: "Repeating `kvctl cluster rotate --now`", release: "1.12.0", script: endARotationTwice,
			wrong: "starts another", right: "no rotation to end",
		},
		{
			begins: "Coordinated restarts wait while new connections", release: "1.12.0", script: stopBehindAFirewall,
			wrong: "permits the stop", right: "denies the stop",
		},
		{
			begins: "Both voters of a pair", release: "1.12.0", script: moveASingleMember,
			wrong: "the keys are lost", right: "the new host signs",
		},
		{
			begins: "A running member keeps its peer CA file", release: "1.12.0", script: overwriteTheCAFile,
			wrong: "no leader", right: "accepts writes",
		},
		{
			begins: "The commands that use the local socket", release: "1.12.0", script: revokeInAnotherCluster,
			wrong: "Revoked", right: "belongs to cluster",
		},
		{
			begins: "A running member keeps its peer certificate", release: "1.12.0", script: renewWithoutClientUsage,
			wrong: "the other member rejects the certificate", right: "the other member serves",
		},
		{
			begins: "A reload between a new peer certificate and its CA", release: "1.12.0", script: renewFromAnotherCA,
			wrong: "the other member rejects the certificate", right: "the other member serves",
		},
		{
			begins: "A member that has not caught up", release: "1.12.0", script: readBesideAnIsolatedMember,
			wrong: "old value", right: "new value",
		},
		{
			begins: "After a recovery, the old members exit", release: "1.12.0", script: reconnectOldMembers,
			wrong: "they accept writes", right: "they exit",
		},
		{
			begins: "A script that forces a new CA rotation", release: "1.12.0", script: endAFinishedRotation,
			wrong: "starts another", right: "no rotation to end",
		},
		{
			begins: "In a container, kvd cannot see its unit", release: "1.11.3", script: startInACgroupNamespace,
			wrong: "overrides the timeout", right: "keeps the timeout",
		},
		{
			begins: "`kvctl diff` fails if both sides are empty", release: "1.11.3", script: compareMissingFiles,
			wrong: "they are equal", right: "nothing to compare",
		},
	}
}

// The notes up to lastUntestedRelease, and these notes of 1.13.0, have no script. Add none to the list.
const lastUntestedRelease = "1.12.1"

var untestedNotes = []string{
	"A leader with a slow disk",
	"An interruption or a failed start",
	"Reload the alerting rules",
	"If you have copied the manual's",
}

func TestEachUpgradeNoteCorrectsAWrongResult(t *testing.T) {
	for _, note := range upgradeNotes() {
		if note.wrong == note.right {
			t.Errorf("%q expects the same result of both versions", note.begins)
		}
		expect := func(version string, kvd, kvctl oracle.Binary, want string) {
			t.Run(note.begins+"/"+version, func(t *testing.T) {
				t.Parallel()
				if got := note.script(t, kvd, kvctl); got != want {
					t.Errorf("got %q, want %q", got, want)
				}
			})
		}
		expect(note.release, oracle.KvdRelease(t, note.release), oracle.KvctlRelease(t, note.release), note.wrong)
		expect("current", oracle.Kvd(t), oracle.Kvctl(t), note.right)
	}
}

func TestEachNewUpgradeNoteHasAScript(t *testing.T) {
	unmatched := slices.Clone(untestedNotes)
	for _, note := range upgradeNotes() {
		unmatched = append(unmatched, note.begins)
	}
	recent, _, _ := strings.Cut(testkit.Read(t, "../../CHANGELOG.md"), "\n## "+lastUntestedRelease+" ")
	for _, section := range strings.Split(recent, "\n### Upgrade notes\n")[1:] {
		section, _, _ = strings.Cut(section, "\n#")
		for _, note := range strings.Split(section, "\n- ")[1:] {
			i := slices.IndexFunc(unmatched, func(begins string) bool { return strings.HasPrefix(note, begins) })
			if i < 0 {
				t.Errorf("upgradeNotes has no script for this note: %s", note)
				continue
			}
			unmatched = slices.Delete(unmatched, i, i+1)
		}
	}
	for _, begins := range unmatched {
		t.Errorf("no upgrade note in CHANGELOG.md begins with %q", begins)
	}
}

func renewWithoutClientUsage(t *testing.T, kvd, _ oracle.Binary) string {
	return renew(t, kvd, "incompatible key usage", func(ca *testkit.CA, name string) {
		ca.Issue(name, testkit.Usage(x509.ExtKeyUsageServerAuth))
	})
}

// The member cannot know whether the operator will distribute the new CA before the next connection.
func renewFromAnotherCA(t *testing.T, kvd, _ oracle.Binary) string {
	return renew(t, kvd, "unknown authority", func(ca *testkit.CA, name string) {
		own, foreign := ca.Issue(name), testkit.NewCA(t).Issue(name)
		testkit.Must(t, errors.Join(os.Rename(foreign.CertFile, own.CertFile), os.Rename(foreign.KeyFile, own.KeyFile)))
	})
}

func startPairWithPeerTLS(t *testing.T, kvd oracle.Binary) (*oracle.Cluster, *testkit.CA) {
	ca := testkit.NewCA(t)
	return oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Size: 2, Member: func(_ int, o *oracle.Options) {
		cert := ca.Issue(o.Name)
		o.PeerURL = strings.Replace(o.PeerURL, "http:", "https:", 1)
		o.Args = append(o.Args, "--peer-client-cert-auth", "--peer-trusted-ca-file="+ca.CertFile,
			"--peer-cert-file="+cert.CertFile, "--peer-key-file="+cert.KeyFile)
	}}), ca
}

// overwriteTheCAFile gives all members a CA that has issued none of their certificates.
func overwriteTheCAFile(t *testing.T, kvd, kvctl oracle.Binary) (result string) {
	c, ca := startPairWithPeerTLS(t, kvd)
	testkit.Must(t, os.Rename(testkit.NewCA(t).CertFile, ca.CertFile))
	m := c.Members[0]
	testkit.Eventually(t, "the member rejects the file or loses its leader", func() bool {
		if strings.Contains(m.Log(), "the previous ones remain in use") {
			_, err := kvctl.Run(t, "--endpoints="+m.ClientURL, "put", "key", "value")
			result = "accepts writes"
			return err == nil
		}
		status, err := c.Status(t.Context(), 0)
		result = "no leader"
		return err == nil && status.Leader == 0 && strings.Contains(m.Log(), "files of peer TLS are in service")
	})
	return result
}

// renew gives one of two members a peer certificate that has a defect, and then restarts the other member, so that
// they need new connections.
func renew(t *testing.T, kvd oracle.Binary, defect string, issue func(ca *testkit.CA, name string)) (result string) {
	c, ca := startPairWithPeerTLS(t, kvd)
	renewed, other := c.Members[0], c.Members[1]
	issue(ca, renewed.Name)
	testkit.Must(t, renewed.Signal(syscall.SIGHUP))
	testkit.Eventually(t, "the member loads or rejects the certificate", func() bool {
		return strings.Contains(renewed.Log(), "files of peer TLS are in service") || strings.Contains(renewed.Log(), defect)
	})

	other.Kill()
	other.Relaunch()
	testkit.Eventually(t, "the other member accepts or rejects a connection", func() bool {
		switch log := other.Log(); {
		case strings.Contains(log, defect):
			result = "the other member rejects the certificate"
		case strings.Count(log, "ready to serve client requests") > 1:
			result = "the other member serves"
		}
		return result != ""
	})
	return result
}

// pythonRead prints the response to a serializable read of the key "k" from the gRPC target in its argument.
const pythonRead = `import grpc, sys
call = grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)]).unary_unary("/etcdserverpb.KV/Range")
print(call(b"\x0a\x01k\x38\x01", timeout=100, wait_for_ready=True))`

// readBesideAnIsolatedMember reads with a Python client whose first endpoint has restarted without reaching its peers.
func readBesideAnIsolatedMember(t *testing.T, kvd, _ oracle.Binary) string {
	socket := oracle.NewHost(t, "isolated").Socket()
	c := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Net: oracle.NewNetworkOf(t, 4), Member: func(i int, o *oracle.Options) {
		if i == 0 {
			o.Args = append(o.Args, "--local-socket="+socket)
		}
	}})
	read := func(target string) string {
		args := append(c.Net.Hosts[3].Enter(), "/usr/bin/python3", "-c", pythonRead, target)
		return regexp.MustCompile(`(old|new) value`).FindString(testkit.Output(t, args[0], args[1:]...))
	}
	put(t, c, 0, "old value")
	c.Members[0].Stop()
	put(t, c, 1, "new value")
	c.Net.Split([]int{0}, []int{1, 2})
	c.Members[0].Relaunch()
	if got := read("unix://" + socket); got != "old value" { // This is the note's remedy.
		t.Errorf("the local socket returns %q", got)
	}
	return read("ipv4:" + c.Members[0].Address() + "," + c.Members[1].Address())
}

func put(t *testing.T, c *oracle.Cluster, member int, value string) {
	client := c.Client(t, member)
	testkit.Retry(t, "a put", func(ctx context.Context) error {
		_, err := client.Put(ctx, "k", value)
		return err
	})
}

// reconnectOldMembers recovers one member while two are down. Those start again before they can reach it.
func reconnectOldMembers(t *testing.T, kvd, _ oracle.Binary) (result string) {
	c := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Net: oracle.NewNetworkOf(t, 3), Args: []string{"--log-level=debug"}})
	c.Kill(0, 1, 2)
	c.Net.Split([]int{0}, []int{1, 2})
	c.Members[0].Args = append(c.Members[0].Args, "--force-new-cluster")
	one, two := c.Members[1], c.Members[2]
	oneBegin, twoBegin := len(one.Log()), len(two.Log())
	bothHaveLogged := func(text string) bool {
		return strings.Contains(one.Log()[oneBegin:], text) && strings.Contains(two.Log()[twoBegin:], text)
	}
	c.Members[0].Relaunch()
	put(t, c, 0, "recovered")
	one.Relaunch()
	two.Relaunch()
	testkit.Eventually(t, "the old members have a lasting quorum", func() bool { return bothHaveLogged("has kept its quorum") })
	c.Net.Heal()
	testkit.Eventually(t, "the old members learn of the recovery", func() bool {
		switch {
		case !one.Running() && !two.Running():
			result = "they exit"
		case bothHaveLogged("has split the cluster"):
			put(t, c, 1, "lost")
			result = "they accept writes"
		}
		return result != ""
	})
	return result
}

// endAFinishedRotation runs the current member in both cases, because kvctl decides whether to start a rotation.
func endAFinishedRotation(t *testing.T, _, kvctl oracle.Binary) string {
	h := oracle.NewHost(t, "one")
	h.CreateCluster()
	h.MustKvctl("client-certificate", "app", "--dir="+t.TempDir())
	h.MustKvctl("cluster", "rotate")
	h.MustKvctl("cluster", "revoke", "app")
	testkit.Eventually(t, "the rotation ends", func() bool {
		return strings.Contains(h.MustKvctl("cluster", "rotate", "--status"), "No CA rotation is in progress")
	})
	h.MustKvctl("client-certificate", "app", "--dir="+t.TempDir())
	keys := testkit.Read(t, h.DataFile("authority/keys"))
	output, err := kvctl.Run(t, "--endpoints=unix://"+h.Socket(), "cluster", "rotate", "--now")
	if err == nil && testkit.Read(t, h.DataFile("authority/keys")) != keys {
		return "starts another"
	}
	return regexp.MustCompile("no rotation to end").FindString(output)
}

// endARotationTwice repeats the command that the note recommends. It then checks the hazard that the note describes,
// which both versions have.
func endARotationTwice(t *testing.T, _, kvctl oracle.Binary) string {
	h := oracle.NewHost(t, "one")
	h.CreateCluster()
	issue := func() { h.MustKvctl("client-certificate", "app", "--dir="+t.TempDir()) }
	rotateNow := func(input string) (output string, replacesKeys bool) {
		keys := testkit.Read(t, h.DataFile("authority/keys"))
		output, err := oracle.Binary{Name: "kvctl", Path: "sh"}.Run(t, "-c", `printf "$0" | "$@"`, input,
			kvctl.Path, "--endpoints=unix://"+h.Socket(), "cluster", "rotate", "--now")
		return output, err == nil && testkit.Read(t, h.DataFile("authority/keys")) != keys
	}
	issue()
	h.MustKvctl("cluster", "rotate")
	issue()
	if output, ended := rotateNow(`yes\n`); !ended {
		t.Fatalf("the rotation has not ended: %s", output)
	}
	output, startsAnother := rotateNow(`yes\n`)
	issue()
	if output, startsAnother := rotateNow(""); !startsAnother {
		t.Errorf("without a reply, the command starts no rotation: %s", output)
	}
	if startsAnother {
		return "starts another"
	}
	return regexp.MustCompile("no rotation to end").FindString(output)
}

// readTheFirstCertificate renews a certificate, and takes the user's first entry, as a monitor of its expiry might.
// With a version that reports the state, it also follows the note's remedy.
func readTheFirstCertificate(t *testing.T, kvd, kvctl oracle.Binary) string {
	h := oracle.NewHost(t, "one")
	h.Server = kvd
	h.CreateCluster()
	dir := t.TempDir()
	issue := func(ttl string) (serial string) {
		h.MustKvctl("client-certificate", "app", "--dir="+dir, "--ttl="+ttl)
		return serialOf(t, dir+"/app.crt")
	}
	replaced, current := issue("100h"), issue("200h")
	endpoint := "--endpoints=unix://" + h.Socket()
	list := testkit.Value(kvctl.Run(t, endpoint, "cluster", "certificates"))(t)
	if regexp.MustCompile(replaced+"|"+current).FindString(list) == replaced {
		return "the replaced certificate"
	}

	testkit.Need(t, "jq", "jq")
	_, recipe, _ := strings.Cut(testkit.Read(t, "../../docs/reference/certificates.md"), "```sh\nkvctl")
	recipe, _, _ = strings.Cut(recipe, "```")
	if got := testkit.Output(t, "sh", "-c", `"$0" "$1"`+recipe, kvctl.Path, endpoint); strings.TrimSpace(got) != replaced {
		t.Errorf("the manual's command selects %q, want %s", got, replaced)
	}
	testkit.Contains(t, list, current)
	return "the current certificate"
}

func startInACgroupNamespace(t *testing.T, kvd, _ oracle.Binary) string {
	testkit.RequireRoot(t)
	manager := testkit.Value(net.ListenPacket("unixgram", "@"+rand.Text()))(t)
	defer manager.Close()
	testkit.Must(t, manager.SetReadDeadline(time.Now().Add(testkit.Timeout)))
	oracle.Launch(t, kvd, oracle.Options{
		Wrapper: []string{"unshare", "--cgroup"}, Env: []string{"NOTIFY_SOCKET=" + manager.LocalAddr().String(), "INVOCATION_ID="},
	})
	for buffer := make([]byte, 4096); ; {
		n, _, err := manager.ReadFrom(buffer)
		testkit.Must(t, err)
		switch message := string(buffer[:n]); {
		case strings.Contains(message, "EXTEND_TIMEOUT_USEC="):
			return "overrides the timeout"
		case strings.Contains(message, "READY=1"):
			return "keeps the timeout"
		}
	}
}

func compareMissingFiles(t *testing.T, kvd, kvctl oracle.Binary) string {
	m := oracle.Start(t, kvd, oracle.Options{})
	output, err := kvctl.Run(t, "--endpoints="+m.ClientURL, "diff", "before.yaml", "after.yaml")
	if err == nil {
		return "they are equal"
	}
	return regexp.MustCompile("nothing to compare").FindString(output)
}

// revokeInAnotherCluster runs on a host of production, and names staging. It first checks the ways to name production.
func revokeInAnotherCluster(t *testing.T, _, kvctl oracle.Binary) string {
	testkit.RequireRoot(t)
	production, staging := oracle.NewHost(t, "production"), oracle.NewHost(t, "staging")
	dir := t.TempDir()
	for _, h := range []*oracle.Host{production, staging} {
		h.CreateCluster()
		h.MustKvctl("client-certificate", "app", "--dir="+dir) // Only staging's files remain.
	}
	run := func(endpoint string, args ...string) (string, error) {
		const onHost = `mount -t tmpfs tmpfs /run && mkdir /run/kvd && ln -s "$0" /run/kvd/kvd.sock && exec "$@"`
		return oracle.Binary{Name: "kvctl", Path: "unshare"}.Run(t, append([]string{
			"--mount", "sh", "-c", onHost, production.Socket(), kvctl.Path, "--endpoints=https://" + endpoint,
			"--cacert=" + dir + "/ca.crt", "--cert=" + dir + "/app.crt", "--key=" + dir + "/app.key", "cluster",
		}, args...)...)
	}
	for _, host := range []string{"127.0.0.1:", "localhost:", "0.0.0.0:"} {
		if output, err := run(host+production.ClientPort, "certificates"); err != nil {
			t.Errorf("production's own endpoint is rejected: %s", output)
		}
	}
	output, _ := run("127.0.0.1:"+staging.ClientPort, "revoke", "app")
	return regexp.MustCompile("Revoked|belongs to cluster").FindString(output)
}

func stopBehindAFirewall(t *testing.T, kvd, kvctl oracle.Binary) string {
	socket := oracle.NewHost(t, "first").Socket()
	c := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Size: 2, Net: oracle.NewNetworkOf(t, 2), Member: func(i int, o *oracle.Options) {
		if i == 0 {
			o.Args = append(o.Args, "--local-socket="+socket)
		}
	}})
	c.WaitStreams()
	c.Net.Nft(1, oracle.InputChain("dials")+"add rule inet dials in tcp flags == syn drop\n")
	testkit.Eventually(t, "the member notices that, if it can", func() bool {
		_, metrics, err := c.Members[0].Get(t.Context(), "/metrics")
		return err == nil && !strings.Contains(metrics, `kind="peer-dials-fail"} 0`)
	})
	output, err := kvctl.Run(t, "--endpoints=unix://"+socket, "member", "may-stop")
	if err == nil {
		return "permits the stop"
	}
	testkit.Contains(t, output, "new peer connections")
	return "denies the stop"
}

func moveASingleMember(t *testing.T, kvd, _ oracle.Binary) string {
	from, to := oracle.NewHost(t, "from"), oracle.NewHost(t, "to")
	from.Server, to.Server = kvd, kvd
	to.JoinCluster(regexp.MustCompile(`kvd1-\S+`).FindString(from.CreateCluster()))
	testkit.Eventually(t, "the old member is removed", func() bool {
		_, _ = to.Kvctl("member", "remove", "from") // The response may be lost with the leader.
		list, err := to.Kvctl("member", "list")
		return err == nil && !strings.Contains(list, "from")
	})
	if _, err := to.Kvctl("client-certificate", "app", "--dir="+t.TempDir()); err != nil {
		return "the keys are lost"
	}
	return "the new host signs"
}
