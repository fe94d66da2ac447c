package robust

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/bootstrap/autorejoin"
	"kvd/internal/pki"
	"kvd/internal/pki/parentca"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func (h *managed) peerURLs() []string { return []string{"https://" + h.IP + ":" + h.PeerPort} }

// voterID waits until the cluster lists a voter of the given name whose ID is not old.
func (h *managed) voterID(name, old string) (id string) {
	h.t.Helper()
	line := regexp.MustCompile(`(?m)^(\w+), started, ` + name + `, .*, false$`)
	testkit.Retry(h.t, "a new voter "+name, func(context.Context) error {
		list, err := h.Kvctl("member", "list")
		found := line.FindStringSubmatch(list)
		if found == nil || found[1] == old {
			return fmt.Errorf("the members are %s (%w)", list, err)
		}
		id = found[1]
		return nil
	})
	return id
}

// rejoinCredential waits until the host has stored a credential that matches its certificate, and
// knows both other members.
func (h *managed) rejoinCredential() *pki.RejoinCredential {
	h.t.Helper()
	var record struct {
		Peers      []pki.Peer
		Credential *pki.RejoinCredential
	}
	testkit.Eventually(h.t, "the credential of "+h.Name, func() bool {
		text, err := os.ReadFile(filepath.Join(h.DataFile("")+"-rejoin", "member.json"))
		return err == nil && json.Unmarshal(text, &record) == nil && len(record.Peers) == 2 &&
			record.Credential.Certificate == testkit.Read(h.t, h.DataFile("tls/peer.crt"))
	})
	return record.Credential
}

// askToAct asks a signer to perform the next step for self, and waits until the outcome contains want.
func (h *managed) askToAct(c *pki.RejoinCredential, self autorejoin.Self, want string) {
	h.t.Helper()
	body := testkit.Value(json.Marshal(map[string]any{"self": self, "act": true}))(h.t)
	testkit.Retry(h.t, want, func(ctx context.Context) error {
		response, err := c.Send(ctx, h.peerURLs(), body)
		if outcome := fmt.Sprint(string(response), err); !strings.Contains(outcome, want) {
			return fmt.Errorf("got %s", outcome)
		}
		return nil
	})
}

func TestAWipedHostRejoinsWithTheBuiltInCA(t *testing.T) {
	t.Parallel()
	var hosts []*managed
	for _, name := range []string{"one", "two", "three"} {
		hosts = append(hosts, &managed{Host: oracle.NewHost(t, name, `auto-rejoin-interval = "0s"`), t: t})
	}
	one, two, three := hosts[0], hosts[1], hosts[2]
	one.KvdCluster("create", "--auto-rejoin", "--auto-compaction-retention=1h")
	formCluster(t, hosts...)
	awaitSigners(t, hosts, 3)
	testkit.Contains(t, testkit.Read(t, three.ClusterFile()), "auto-rejoin = true")
	testkit.Retry(t, "a write", func(context.Context) error { _, err := one.Kvctl("put", "k", "survives"); return err })
	old, other := two.voterID("one", ""), two.voterID("three", "")
	credential := three.rejoinCredential()

	// The credential is useless while its member is connected, and for any other member.
	self := autorejoin.Self{Name: "three", PeerURLs: three.peerURLs(), Advertised: three.peerURLs()}
	one.askToAct(credential, self, "is still connected")
	one.askToAct(credential, autorejoin.Self{PeerURLs: three.peerURLs(), Advertised: two.peerURLs()}, "may be a copy")
	one.askToAct(credential, autorejoin.Self{Name: "two", PeerURLs: two.peerURLs()}, `is named \"two\"`)
	unsigned := &autorejoin.Intent{Old: 1, New: 2, PeerURLs: []string{"https://127.0.0.1:1"}}
	one.askToAct(credential, autorejoin.Self{PeerURLs: unsigned.PeerURLs, Intent: unsigned}, "stays out")
	mixed := *credential
	mixed.Certificate = two.rejoinCredential().Certificate
	one.askToAct(&mixed, self, "does not accept this host's credential")

	// The first signer loses its data, its certificates and the CA keys.
	testkit.Eventually(t, "the certificate of one has its ID", func() bool { return strings.Contains(one.certificateSubject(), old) })
	one.rejoinCredential()
	one.Kill()
	testkit.Must(t, os.RemoveAll(one.DataFile("")))
	one.Relaunch()
	id := two.voterID("one", old)
	one.WaitReady()
	testkit.Contains(t, one.MustKvctl("get", "k", "--consistency=s"), "survives")
	testkit.Contains(t, one.certificateSubject(), id)
	if now := two.voterID("three", ""); now != other {
		t.Errorf("member %s was replaced with %s", other, now)
	}

	// A removal makes the credential useless.
	awaitSigners(t, hosts, 3)
	one.rejoinCredential()
	one.Kill()
	two.removeMember("one")
	testkit.Must(t, os.RemoveAll(one.DataFile("")))
	one.Relaunch()
	one.WaitLog("so it stays out")
}

func TestAutoRejoinDistinguishesAnUnmountedDiskFromAWipedOne(t *testing.T) {
	t.Parallel()
	t.Run("data-dir", func(t *testing.T) {
		testUnmountedDisk(t, func(o *oracle.Options, dir string) { o.DataDir = dir })
	})
	t.Run("wal-dir", func(t *testing.T) {
		testUnmountedDisk(t, func(o *oracle.Options, dir string) { o.Args = append(o.Args, "--wal-dir="+dir) })
	})
}

// testUnmountedDisk calls configure to make a member use a directory on a disk of its own.
func testUnmountedDisk(t *testing.T, configure func(o *oracle.Options, dir string)) {
	t.Parallel()
	disk, _ := smallDisk(t, "400m")
	mountPoint := t.TempDir()
	dirOnDisk := filepath.Join(mountPoint, "kvd")
	mount := func() { testkit.Must(t, syscall.Mount(disk, mountPoint, "", syscall.MS_BIND, "")) }
	mount()
	t.Cleanup(func() { unmount(mountPoint) })
	recordDir := t.TempDir()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{
		Args: []string{"--auto-rejoin"},
		Member: func(i int, o *oracle.Options) {
			if i == 2 {
				configure(o, dirOnDisk)
				o.Args = append(o.Args, "--auto-rejoin-dir="+recordDir)
			}
		},
	})
	client, host := c.Client(t, 0), c.Members[2]
	old := awaitMembers(t, client, "m1", "m2", "m3")["m3"]
	awaitFile(t, filepath.Join(recordDir, "member.json"), `"m1"`, `"m2"`)

	host.Kill()
	testkit.Must(t, unmount(mountPoint))
	host.Relaunch()
	host.WaitLog("a file system at " + mountPoint + ", which is not mounted")
	mount()
	host.Kill()
	host.Restart()
	if now := awaitMembers(t, client, "m1", "m2", "m3")["m3"]; now != old {
		t.Fatalf("member %x was replaced with %x", old, now)
	}

	host.Kill()
	testkit.Must(t, errors.Join(os.RemoveAll(host.DataDir), os.RemoveAll(dirOnDisk)))
	host.Restart()
	if awaitMembers(t, client, "m1", "m2", "m3")["m3"] == old {
		t.Error("the wiped member has its old ID")
	}
	if strings.Contains(host.Log(), sharedMountWarning) {
		t.Error("the member warns although its record is on another mount")
	}
}

const sharedMountWarning = "auto-rejoin-dir is on the same mount as the data"

func TestAutoRejoinWarnsIfItsRecordIsOnTheDataDisk(t *testing.T) {
	t.Parallel()
	disk, _ := smallDisk(t, "400m")
	for _, o := range []oracle.Options{
		{DataDir: filepath.Join(disk, "kvd"), Args: []string{"--auto-rejoin"}},
		{Args: []string{"--auto-rejoin", "--wal-dir=" + filepath.Join(disk, "wal"), "--auto-rejoin-dir=" + filepath.Join(disk, "record")}},
	} {
		testkit.Contains(t, oracle.Start(t, oracle.Kvd(t), o).Log(), sharedMountWarning, disk)
	}
}

// awaitFile waits until a file exists and contains the given texts.
func awaitFile(t *testing.T, path string, texts ...string) {
	t.Helper()
	testkit.Eventually(t, fmt.Sprintf("%s contains %q", path, texts), func() bool {
		content, err := os.ReadFile(path)
		return err == nil && !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(string(content), text) })
	})
}

func (h *managed) certificateSubject() string {
	h.t.Helper()
	return testkit.Value(parentca.ReadCertificates(h.DataFile("tls/peer.crt")))(h.t)[0].Subject.String()
}
