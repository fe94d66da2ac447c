package previous

import (
	"cmp"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// Scripts select the entries of a list by position, so its order is an interface. The script "run" runs the previous
// release's copy of this file, so a change that reorders a list cannot pass by editing this one.
//
// Each test creates its entries in an order that differs from the expected one.

// commandFunc runs kvctl or kvd, and returns its output.
type commandFunc func(args ...string) string

// expectOrder checks in which order the items first appear in the output of a command.
func expectOrder(t *testing.T, run commandFunc, command string, items ...string) {
	t.Helper()
	output := run(strings.Fields(command)...)
	previous := -1
	for _, item := range items {
		at := strings.Index(output, item)
		if at <= previous {
			t.Errorf("%q does not list %q in that order:\n%s", command, items, output)
			return
		}
		previous = at
	}
}

// expectOrderAlsoInJSON is expectOrder for items that look the same in both formats.
func expectOrderAlsoInJSON(t *testing.T, run commandFunc, command string, items ...string) {
	t.Helper()
	expectOrder(t, run, command, items...)
	expectOrder(t, run, command+" -w json", items...)
}

func kvctlAt(t *testing.T, endpoints ...string) commandFunc {
	return func(args ...string) string {
		output, _ := oracle.Kvctl(t).Run(t, append([]string{"--endpoints=" + strings.Join(endpoints, ",")}, args...)...)
		return output
	}
}

func TestListsOfKeysAndLeasesKeepTheirOrder(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{Size: 1})
	kvctl, client := kvctlAt(t, c.Members[0].ClientURL), c.Client(t, 0)
	for _, pair := range [][2]string{{"app/two", "old"}, {"app/three", "x"}, {"app/one", "medium"}, {"app/two", "the largest value"}} {
		testkit.Value(client.Put(t.Context(), pair[0], pair[1]))(t)
	}
	for _, command := range []string{"get app/ --prefix", "ls app/", "ls app/ --tree", "find app/", "export app/", "diff app/ other/"} {
		expectOrder(t, kvctl, command, "one", "three", "two")
	}
	expectOrder(t, kvctl, "get app/ --prefix -w json", `"mod_revision":4`, `"mod_revision":3`, `"mod_revision":5`)
	for _, command := range []string{"ls app/", "find app/", "diff app/ other/"} {
		expectOrder(t, kvctl, command+" -w json", "one", "three", "two")
	}
	expectOrderAlsoInJSON(t, kvctl, "top --time=0", "app/two", "app/one", "app/three")
	expectOrder(t, kvctl, "history app/two", "revision 2", "revision 5")
	expectOrder(t, kvctl, "history app/two -w json", `"revision":"2"`, `"revision":"5"`)

	for _, grant := range []*pb.LeaseGrantRequest{{ID: 0xaaa, TTL: 6000}, {ID: 0xbbb, TTL: 9000}, {ID: 0xccc, TTL: 3000}} {
		testkit.Value(pb.NewLeaseClient(c.Dial(0)).LeaseGrant(t.Context(), grant))(t)
	}
	expectOrder(t, kvctl, "lease list", "ccc", "aaa", "bbb") // the earliest expiry first
	for _, key := range []string{"locks/web/bbb", "locks/db/ccc", "locks/db/aaa", "locks/mail/bbb"} {
		testkit.Contains(t, kvctl("put", key, "", "--lease="+filepath.Base(key)), "OK")
	}
	expectOrder(t, kvctl, "lease timetolive bbb --keys", "locks/mail", "locks/web")
	expectOrderAlsoInJSON(t, kvctl, "locks locks/", "locks/db", "locks/mail", "locks/web")
	expectOrder(t, kvctl, "locks locks/db/", "ccc", "aaa") // the holder first
}

func TestListsOfUsersAndRolesKeepTheirOrder(t *testing.T) {
	t.Parallel()
	kvctl := kvctlAt(t, oracle.Start(t, oracle.Kvd(t), oracle.Options{}).ClientURL)
	for _, name := range []string{"bob", "carol", "alice"} {
		kvctl("user", "add", name, "--no-password")
		kvctl("role", "add", name+"-role")
		kvctl("user", "grant-role", "bob", name+"-role")
		kvctl("role", "grant-permission", "bob-role", "read", name+"-key")
	}
	expectOrderAlsoInJSON(t, kvctl, "user list", "alice", "bob", "carol")
	expectOrderAlsoInJSON(t, kvctl, "role list", "alice-role", "bob-role", "carol-role")
	expectOrderAlsoInJSON(t, kvctl, "user get bob", "alice-role", "bob-role", "carol-role")
	expectOrder(t, kvctl, "role get bob-role", "alice-key", "bob-key", "carol-key")
}

func TestListsOfMembersKeepTheirOrder(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{})
	byName := []string{c.Members[0].ClientURL, c.Members[1].ClientURL, c.Members[2].ClientURL}
	given := []string{byName[1], byName[2], byName[0]}
	kvctl := kvctlAt(t, given...)
	members := testkit.Value(c.Client(t, 0).MemberList(t.Context()))(t).Members
	slices.SortFunc(members, func(a, b *pb.Member) int { return cmp.Compare(a.ID, b.ID) })
	var byID []string
	for _, m := range members {
		byID = append(byID, m.ClientURLs[0])
	}

	expectOrderAlsoInJSON(t, kvctl, "member list", byID...)
	expectOrderAlsoInJSON(t, kvctl, "status", byName...)
	for _, command := range []string{"endpoint status", "endpoint health", "endpoint hashkv"} {
		expectOrderAlsoInJSON(t, kvctl, command, given...)
		expectOrderAlsoInJSON(t, kvctl, command+" --cluster", byID...)
	}

	var alarms []string
	for _, i := range []int{1, 2, 0} {
		raise := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: uint64(1000 + i)}
		testkit.Value(pb.NewMaintenanceClient(c.Dial(0)).Alarm(t.Context(), raise))(t)
		alarms = append(alarms, fmt.Sprint("memberID:", 1000+len(alarms)))
	}
	expectOrder(t, kvctl, "alarm list", alarms...)
	// Problems come before warnings, and those before the checks that pass.
	expectOrder(t, kvctl, "doctor -w json", `"alarms"`, `"backup"`, `"disks"`, `"members"`, `"quorum"`, `"leader"`)
}

func TestListsOfTheBuiltinCAKeepTheirOrder(t *testing.T) {
	t.Parallel()
	h := oracle.NewHost(t, "only-host")
	h.CreateCluster()
	issue := func(user, dir, ttl string) (serial string) {
		h.MustKvctl("client-certificate", user, "--dir="+dir, "--ttl="+ttl)
		return serialOf(t, filepath.Join(dir, user+".crt"))
	}
	revoked := issue("alice", t.TempDir(), "100h")
	h.MustKvctl("cluster", "revoke", revoked)
	dir := t.TempDir()
	replaced, bobLate, bobEarly := issue("bob", dir, "200h"), issue("bob", dir, "400h"), issue("bob", t.TempDir(), "300h")
	alice := issue("alice", t.TempDir(), "500h")
	expectOrderAlsoInJSON(t, h.MustKvctl, "cluster certificates",
		"only-host", "signing for members", "signing for clients", alice, bobEarly, bobLate, replaced, revoked)

	var tokens []string
	for _, ttl := range []string{"3h", "4h", "2h"} {
		before := h.MustKvctl("cluster", "invitations")
		h.MustKvctl("cluster", "invite", "--ttl="+ttl)
		for line := range strings.Lines(h.MustKvctl("cluster", "invitations")) {
			if id := strings.Fields(line)[0]; !strings.Contains(before, id) {
				tokens = append(tokens, id)
			}
		}
	}
	expectOrder(t, h.MustKvctl, "cluster invitations", tokens[2], tokens[0], tokens[1]) // the earliest expiry first
}

func TestListOfABackupKeepsItsOrder(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	kvd := func(args ...string) string { return oracle.Kvd(t).MustRun(t, args...) }
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: []string{"--backup=file://" + dir}})
	awaitSnapshot := func(generation string) {
		testkit.Eventually(t, "a snapshot of generation "+generation, func() bool {
			return len(testkit.Value(filepath.Glob(filepath.Join(dir, generation+"*", "snapshot-*")))(t)) > 0
		})
	}
	awaitSnapshot("000001-")
	testkit.Value(m.Client().Put(t.Context(), "key", "value"))(t)
	m.Stop()
	testkit.Must(t, os.RemoveAll(m.DataDir)) // A new log starts a new generation.
	m.Restart()
	awaitSnapshot("000002-")

	expectOrderAlsoInJSON(t, kvd, "backup list file://"+dir, "000001-", "000002-") // the oldest first
}

// serialOf returns the serial number of a certificate as kvctl prints it.
func serialOf(t *testing.T, file string) string {
	t.Helper()
	block, _ := pem.Decode([]byte(testkit.Read(t, file)))
	return testkit.Value(x509.ParseCertificate(block.Bytes))(t).SerialNumber.Text(16)
}
