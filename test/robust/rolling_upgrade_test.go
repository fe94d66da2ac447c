package robust

import (
	"context"
	"encoding/json"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A release is the programs of one version.
type release struct {
	kvd, kvctl oracle.Binary
	version    string
}

func newRelease(t *testing.T, kvd, kvctl oracle.Binary) release {
	t.Helper()
	line, _, _ := strings.Cut(kvd.MustRun(t, "--version"), "\n")
	return release{kvd, kvctl, strings.TrimPrefix(line, "kvd Version: ")}
}

// admin repeats a command of the release's kvctl on a host until it succeeds, and returns its output.
func (r release) admin(h *managed, args ...string) (output string) {
	h.t.Helper()
	args = slices.Concat([]string{"--endpoints=unix://" + h.Socket(), "--dial-timeout=20s", "--command-timeout=50s"}, args)
	testkit.Retry(h.t, fmt.Sprintf("kvctl %s runs %q on %s", r.version, args, h.Name), func(context.Context) (err error) {
		output, err = r.kvctl.Run(h.t, args...)
		if err != nil {
			return fmt.Errorf("%w: %s", err, output)
		}
		return nil
	})
	return output
}

// wantRunning checks that a host's member is of this release.
func (r release) wantRunning(h *managed) {
	h.t.Helper()
	_, metrics, err := h.Get(h.t.Context(), "/metrics")
	testkit.Must(h.t, err)
	testkit.Contains(h.t, lineWith(metrics, "kvd_build_info{"), fmt.Sprintf("version=%q", r.version))
}

// A securedCluster has three hosts with the built-in CA, a continuous backup, a lease, and a role with a limit.
// The first two hosts hold the CA keys.
type securedCluster struct {
	t       *testing.T
	hosts   []*managed
	backup  string // the target
	lease   clientv3.LeaseID
	appDir  string // holds the certificate of the user with the limited role
	clients *applications
}

func startSecuredCluster(t *testing.T, r release) *securedCluster {
	t.Helper()
	c := &securedCluster{t: t, backup: "file://" + t.TempDir(), appDir: t.TempDir()}
	c.hosts = formCluster(t, c.newHost("one", r), c.newHost("two", r), c.newHost("three", r))
	testkit.Eventually(t, "a second signer", func() bool { return c.hosts[1].isSigner() || c.hosts[2].isSigner() })
	if !c.hosts[1].isSigner() {
		c.hosts[1], c.hosts[2] = c.hosts[2], c.hosts[1]
	}
	first, client := c.hosts[0], c.hosts[0].Client()
	r.admin(first, "role", "add", "app")
	r.admin(first, "role", "grant-permission", "app", "readwrite", "app/", "--prefix")
	r.admin(first, "role", "limit", "app", "keys=1", "--prefix", "app/")
	r.admin(first, "client-certificate", "app", "--role=app", "--dir="+c.appDir)
	c.lease = testkit.Value(client.Grant(t.Context(), 3600))(t).ID
	testkit.Value(client.Put(t.Context(), "app/leased", "kept", clientv3.WithLease(c.lease)))(t)

	rootDir := t.TempDir()
	r.admin(first, "client-certificate", "root", "--dir="+rootDir)
	c.clients = startApplications(t, c.hosts, exportedTLSConfig(t, rootDir))
	return c
}

// newHost returns a host that is set up and run by the given release.
func (c *securedCluster) newHost(name string, r release) *managed {
	h := newManaged(c.t, name, fmt.Sprintf("backup = [%q]", c.backup))
	h.Server = r.kvd
	return h
}

// roll makes a coordinated restart of each host into a release.
func (c *securedCluster) roll(r release, hosts ...*managed) {
	c.t.Helper()
	for _, h := range hosts {
		r.admin(h, "member", "may-stop")
		h.disturb(func() {
			h.Stop()
			h.Binary = r.kvd
		})
		r.wantRunning(h)
		c.clients.waitWrites()
	}
}

// asApp runs kvctl over TLS, with the certificate of the user app in dir.
func (r release) asApp(h *managed, dir string, args ...string) (string, error) {
	return r.kvctl.Run(h.t, append([]string{
		"--endpoints=https://127.0.0.1:" + h.ClientPort, "--dial-timeout=20s", "--command-timeout=50s",
		"--cacert=" + dir + "/ca.crt", "--cert=" + dir + "/app.crt", "--key=" + dir + "/app.key",
	}, args...)...)
}

// checkState checks that all members run a release, and have the lease, the role and the same hash. It then waits
// until the backup has the revision of that hash, so that a leader of each release writes a part of the backup.
func (c *securedCluster) checkState(r release) (revision int64, hash keyHash) {
	t := c.t
	t.Helper()
	c.clients.waitWrites()
	for i, h := range c.hosts {
		r.wantRunning(h)
		client := h.Client()
		lease := testkit.Value(client.TimeToLive(t.Context(), c.lease, clientv3.WithAttachedKeys()))(t)
		if lease.TTL <= 0 || len(lease.Keys) != 1 {
			t.Errorf("%s on %s: the lease is %+v", h.Name, r.version, lease)
		}
		for key, reason := range map[string]string{"app/second": "limit", "other": "permission denied"} {
			if output, err := r.asApp(h, c.appDir, "put", key, ""); err == nil || !strings.Contains(output, reason) {
				t.Errorf("%s on %s: a put of %s must fail with %q: %v: %s", h.Name, r.version, key, reason, err, output)
			}
		}

		// After a linearizable read, the member has the revision.
		latest := testkit.Value(client.Get(t.Context(), "app/leased"))(t).Header.Revision
		if i == 0 {
			revision = latest
		}
		response := testkit.Value(pb.NewMaintenanceClient(h.Dial()).HashKV(t.Context(), &pb.HashKVRequest{Revision: revision}))(t)
		own := keyHash{response.Hash, response.CompactRevision}
		if i > 0 && own != hash {
			t.Errorf("%s on %s: the hash at revision %d is %v, want %v", h.Name, r.version, revision, own, hash)
		}
		hash = own
	}
	waitBackup(t, nil, c.backup, revision)
	return revision, hash
}

// checkKvctl runs the commands of a release's kvctl on a signer of a cluster with two versions.
func (c *securedCluster) checkKvctl(r release, signer *managed, versions ...string) {
	t := c.t
	t.Helper()
	testkit.Retry(t, "status reports both versions", func(context.Context) error {
		status := r.admin(signer, "status", "-w", "json")
		if slices.ContainsFunc(versions, func(v string) bool { return !strings.Contains(status, `"kvd `+v+`"`) }) {
			return fmt.Errorf("it reports %s", status)
		}
		return nil
	})
	r.admin(signer, "doctor")
	dir := t.TempDir()
	r.admin(signer, "client-certificate", "app", "--dir="+dir)
	for _, h := range c.hosts[:2] {
		if output, err := r.asApp(h, dir, "get", "app/leased"); err != nil || !strings.Contains(output, "kept") {
			t.Errorf("kvctl %s reads from %s with a certificate from %s: %v: %s", r.version, h.Name, signer.Name, err, output)
		}
	}
}

// checkJoin lets a host of a release join with a token from a member, and then removes it.
func (c *securedCluster) checkJoin(name string, r release, through *managed) {
	c.t.Helper()
	guest := c.newHost(name, r)
	guest.JoinCluster(token.FindString(r.admin(through, "cluster", "invite")))
	r.wantRunning(guest)
	testkit.Contains(c.t, r.admin(guest, "get", "app/leased"), "kept")
	testkit.Contains(c.t, lineWith(r.admin(through, "member", "list"), ", "+name+", "), ", false") // It is no learner.
	through.removeMember(name)
	guest.WaitExit()
}

// restoredHash restores the backup at a revision with a release's kvd, and returns the hash of its keys.
func (c *securedCluster) restoredHash(r release, revision int64) (hash keyHash) {
	t := c.t
	t.Helper()
	dir := filepath.Join(t.TempDir(), "restored")
	r.kvd.MustRun(t, "restore", c.backup, fmt.Sprint("--revision=", revision), "--bump-revision=0", "--data-dir="+dir)
	output := testkit.Value(runWith(r.kvd, nil, "hashkv", "-w", "json", filepath.Join(dir, "member", "snap", "db")))(t)
	testkit.Must(t, json.Unmarshal(output, &hash))
	return hash
}

// One client per member writes and watches throughout. Its requests may fail only while its own member restarts.
func TestASecuredClusterRollsFromThePreviousReleaseAndBack(t *testing.T) {
	t.Parallel()
	previous := newRelease(t, oracle.Previous(t), oracle.PreviousKvctl(t))
	current := newRelease(t, oracle.Kvd(t), oracle.Kvctl(t))
	if previous.version == current.version {
		t.Fatalf("both releases have the version %s", current.version)
	}
	c := startSecuredCluster(t, previous)
	c.checkState(previous)

	upgraded, waiting := c.hosts[0], c.hosts[1]
	c.roll(current, upgraded)
	for _, r := range []release{previous, current} {
		c.checkKvctl(r, upgraded, previous.version, current.version)
		c.checkKvctl(r, waiting, previous.version, current.version)
	}
	c.checkJoin("previous", previous, upgraded)
	c.checkJoin("current", current, waiting)
	awaitSigners(t, c.hosts, 3)
	c.roll(current, c.hosts[1:]...)
	c.checkState(current)

	c.roll(previous, c.hosts...)
	revision, hash := c.checkState(previous)
	c.clients.finish()
	for _, r := range []release{previous, current} {
		if restored := c.restoredHash(r, revision); restored != hash {
			t.Errorf("kvd %s restores revision %d with the hash %v, want %v", r.version, revision, restored, hash)
		}
	}
}
