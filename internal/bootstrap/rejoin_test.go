package bootstrap

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func TestRejoinFileRoundTrips(t *testing.T) {
	dir := t.TempDir()
	if r, err := ReadRejoin(dir); r != nil || err != nil {
		t.Errorf("nothing was left, and %+v is read: %v", r, err)
	}
	testkit.Must(t, ForgetRejoin(dir))
	want := Rejoin{
		Member: 0xfedcba9876543210, Name: "n3", Promote: true,
		Cluster: []Seed{{"n1", []string{"http://a:2380", "http://b:2380"}}, {"n3", []string{peerURL}}},
	}
	testkit.Must(t, (&Rejoin{Name: "an earlier one"}).Write(dir))
	testkit.Must(t, want.Write(dir))
	if r, err := ReadRejoin(dir); err != nil || !reflect.DeepEqual(*r, want) {
		t.Errorf("got %+v, %v", r, err)
	}
	testkit.Must(t, ForgetRejoin(dir))
	if names, _ := os.ReadDir(dir); len(names) != 0 {
		t.Errorf("%v are left", names)
	}
	testkit.Must(t, os.WriteFile(filepath.Join(dir, RejoinFile), []byte("{"), 0o600))
	if _, err := ReadRejoin(dir); err == nil || !strings.Contains(err.Error(), "run 'kvd member rejoin' again") {
		t.Errorf("half a file: %v", err)
	}
}

func TestInspectReadsMemberWithoutChangingIt(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 3, 0)
	row := `{"id":7,"peerURLs":["http://a:2380"],"name":"n7","clientURLs":["http://a:2379"]}`
	m := testkit.Value(Open(t.Context(), o))(t)
	id, cluster := m.ID, m.Cluster
	if _, err := Inspect(o); !errors.Is(err, datadir.ErrHeld) || !strings.Contains(err.Error(), "stop it first") {
		t.Errorf("while it runs: %v", err)
	}
	testkit.Must(t, m.Close())
	putMember(t, o, row)
	before := contents(t, o.DataDir)
	r := testkit.Value(Inspect(o))(t)
	if r.ID != id || r.Cluster != cluster || len(r.Members) != 1 || r.Members[0].Name != "n7" || len(r.Errors) != 0 {
		t.Errorf("got %+v", r)
	}
	if _, err := Open(t.Context(), o); !errors.Is(err, datadir.ErrHeld) {
		t.Errorf("a member starts meanwhile: %v", err)
	}
	r.Release()
	if d := differences(before, contents(t, o.DataDir)); len(d) > 0 {
		t.Errorf("%v are changed", d)
	}
	runMember(t, o, 0, 0)
}

func TestInspectToleratesDamage(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 3, 0)
	testkit.Must(t, os.WriteFile(o.Paths().Database, []byte("garbage"), 0o600))
	segments := testkit.Value(filepath.Glob(filepath.Join(o.Paths().Log, "*.wal")))(t)
	for _, s := range segments {
		testkit.Must(t, os.WriteFile(s, []byte("more of it"), 0o600))
	}
	r := testkit.Value(Inspect(o))(t)
	defer r.Release()
	if r.ID != 0 || len(r.Members) != 0 || len(r.Errors) != 2 || len(r.Paths) != 1 {
		t.Errorf("got %+v", r)
	}
}

func TestSetAsideMovesAllDirectoriesAndCanBeRepeated(t *testing.T) {
	for _, apart := range []bool{false, true} {
		o := singleMember(t.TempDir())
		want := []string{filepath.Join(o.DataDir, "member.bad")}
		if apart {
			o.WALDir = filepath.Join(t.TempDir(), "log")
			want = append([]string{o.WALDir + ".bad"}, want...)
		}
		runMember(t, o, 3, 0)
		before := contents(t, filepath.Join(o.DataDir, "member"))
		if apart { // An earlier attempt was interrupted halfway.
			testkit.Must(t, os.Rename(o.WALDir, o.WALDir+".bad"))
			want = want[1:]
		}
		r, err := Inspect(o)
		testkit.Must(t, err)
		aside, err := r.SetAside(".bad")
		testkit.Must(t, err)
		r.Release()
		if !reflect.DeepEqual(aside, want) {
			t.Errorf("aside are %v, want %v", aside, want)
		}
		after := contents(t, filepath.Join(o.DataDir, "member.bad"))
		for name, is := range before {
			if after[name] != is && !strings.HasPrefix(name, "kvd") {
				t.Errorf("%s is changed", name)
			}
		}
		if r, err = Inspect(o); err != nil || r.ID != 0 || len(r.Paths) != 0 || len(r.Errors) != 0 {
			t.Errorf("afterwards there is %+v, %v", r, err)
		}
		if aside, err := r.SetAside(".again"); err != nil || len(aside) != 0 {
			t.Errorf("again: %v, %v", aside, err)
		}
	}
}

// If a symlink points to another disk, the new member's data must also be on that disk.
func TestSetAsideKeepsNewMemberOnSameDisk(t *testing.T) {
	for _, apart := range []bool{false, true} {
		o, disk := singleMember(t.TempDir()), t.TempDir()
		link, lies, want := filepath.Join(o.DataDir, "member"), filepath.Join(disk, "data"), filepath.Join(o.DataDir, "member", "member.bad-1")
		if apart {
			link = filepath.Join(t.TempDir(), "log")
			o.WALDir, want = link, lies+".bad-1"
		}
		testkit.Must(t, os.Mkdir(lies, 0o700))
		testkit.Must(t, os.Symlink(lies, link))
		runMember(t, o, 3, 0)
		r, err := Inspect(o)
		testkit.Must(t, err)
		testkit.Must(t, r.MaySetAside())
		aside, err := r.SetAside(".bad-1")
		testkit.Must(t, err)
		r.Release()
		if aside[0] != want {
			t.Errorf("aside are %v, want %s", aside, want)
		}
		if r, err = Inspect(o); err != nil || r.ID != 0 || len(r.Paths) != 0 || len(r.Errors) != 0 {
			t.Errorf("afterwards there is %+v, %v", r, err)
		}
		runMember(t, o, 0, 0)
		if to, err := os.Readlink(link); err != nil || to != lies {
			t.Errorf("the link leads to %s, %v", to, err)
		}
		if now, err := os.ReadDir(lies); err != nil || len(now) == 0 {
			t.Errorf("the new member is not on the disk: %v, %v", now, err)
		}
		if found, err := filepath.Glob(filepath.Join(want, "*")); err != nil || len(found) == 0 {
			t.Errorf("the old data is not in %s: %v", want, err)
		}
	}
}

func TestMaySetAsidePredictsFailure(t *testing.T) {
	r := &OldMember{Paths: []string{filepath.Join(t.TempDir(), "gone", "member")}}
	if err := r.MaySetAside(); err == nil || !strings.Contains(err.Error(), "is not writable") {
		t.Errorf("got %v", err)
	}
}

func TestSetAsideKeepsMountPoint(t *testing.T) {
	const mount = "/proc" // Every host has this mount point.
	for name, r := range map[string]*OldMember{"the log": {log: mount}, "the member": {member: mount}} {
		if got := r.Aside(mount, ".bad-1"); got != "/proc/proc.bad-1" {
			t.Errorf("%s would become %s", name, got)
		}
	}
	if parts, err := movableEntries("/"); err != nil || slices.Contains(parts, "proc") {
		t.Errorf("a mount point would be moved: %v, %v", parts, err)
	}
}

func TestSetAsideOverwritesNothing(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 3, 0)
	testkit.Must(t, os.Mkdir(filepath.Join(o.DataDir, "member.bad"), 0o700))
	r := testkit.Value(Inspect(o))(t)
	defer r.Release()
	if _, err := r.SetAside(".bad"); err == nil || !strings.Contains(err.Error(), "already exists") {
		t.Errorf("got %v", err)
	}
	if _, err := os.Stat(o.Paths().Database); err != nil {
		t.Error(err)
	}
}

func TestInspectRejectsProxyDirectory(t *testing.T) {
	o := singleMember(t.TempDir())
	testkit.Must(t, os.Mkdir(filepath.Join(o.DataDir, "proxy"), 0o700))
	if _, err := Inspect(o); !errors.Is(err, ErrNotAMember) {
		t.Errorf("got %v", err)
	}
}

func putMember(t *testing.T, o Options, row string) {
	t.Helper()
	put(t, o, store.Members, member.ID(7).String(), row)
}

// fixedPeers is a cluster with a fixed list of members.
type fixedPeers struct {
	noPeers
	members []member.Member
}

func (q *fixedPeers) Report(context.Context, string) (member.Report, error) {
	return member.Report{Cluster: 77, Members: q.members}, nil
}

func (q *fixedPeers) ClusterVersion(context.Context, string) (string, error) { return "3.7.0", nil }

func (q *fixedPeers) Versions(context.Context, string) (peer.Versions, error) {
	return peer.Versions{Server: "3.7.5", Cluster: "3.7.0"}, nil
}

func (q *fixedPeers) DowngradeEnabled(context.Context, string) (bool, error) { return false, nil }

func TestStartJoinsClusterInRejoinFile(t *testing.T) {
	o := singleMember(t.TempDir()) // These options would bootstrap a cluster.
	o.Machine.MaxLearners = 1
	runMember(t, o, 3, 0)
	r, err := Inspect(o)
	testkit.Must(t, err)
	note := Rejoin{Member: 5, Name: "n1", Promote: true, Cluster: []Seed{{"n1", []string{peerURL}}, {"n2", []string{"http://127.0.0.1:2390"}}}}
	testkit.Must(t, note.Write(o.DataDir))
	_, err = r.SetAside(".bad-1")
	testkit.Must(t, err)
	r.Release()
	listed := []member.Member{{ID: 5, PeerURLs: []string{peerURL}, Learner: true}, {ID: 6, Name: "n2", PeerURLs: []string{"http://127.0.0.1:2390"}}}
	for _, c := range []struct {
		members []member.Member
		want    string
	}{
		{listed[1:], "run 'kvd member rejoin' again"},
		{[]member.Member{{ID: 8, PeerURLs: []string{peerURL}}, listed[1]}, "the cluster has member 8 at these peer URLs, but the rejoin was prepared for member 5"},
	} {
		o.Peers = &fixedPeers{members: c.members}
		if _, err := Open(t.Context(), o); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want %q", err, c.want)
		}
	}
	// Another host has joined since the file was written.
	o.Peers = &fixedPeers{members: append(listed, member.Member{ID: 7, Name: "n3", PeerURLs: []string{"http://127.0.0.1:2400"}})}
	for range 2 { // The WAL stays empty until the leader makes contact, so the prepared rejoin still applies.
		m := testkit.Value(Open(t.Context(), o))(t)
		if m.ID != 5 || m.Cluster != 77 || len(m.Remotes) != 3 {
			t.Errorf("it is member %s of %s, and knows of %v", m.ID, m.Cluster, m.Remotes)
		}
		testkit.Must(t, m.Close())
	}
	if r, err := ReadRejoin(o.DataDir); r == nil || err != nil {
		t.Errorf("the note went before the member had its vote: %v", err)
	}
}
