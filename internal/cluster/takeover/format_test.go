package takeover

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"reflect"
	"syscall"
	"testing"

	"kvd/internal/config"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// inRoot runs the body in a new process whose root directory is dir. A user namespace allows that without privileges.
func inRoot(t *testing.T, dir string, body func()) {
	t.Helper()
	const variable = "KVD_TEST_IN_ROOT"
	if os.Getenv(variable) != "" {
		testkit.Must(t, syscall.Chroot(dir))
		body()
		return
	}
	cmd := exec.CommandContext(t.Context(), testkit.Value(os.Executable())(t), "-test.v", "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), variable+"=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:  syscall.CLONE_NEWUSER,
		UidMappings: []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}},
		GidMappings: []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}},
	}
	// The verdict counts instead of the exit status, because the process cannot reach its coverage directory.
	output, err := cmd.CombinedOutput()
	if !bytes.Contains(output, []byte("--- PASS: "+t.Name())) {
		t.Fatalf("in a user namespace: %v\n%s", err, output)
	}
}

// test/testdata/formats/README.md says how the files were made.
func TestFirstTakeoverRecordIsRead(t *testing.T) {
	inRoot(t, "testdata/1.11.3", func() {
		var stored map[string]json.RawMessage
		var files map[string]string
		testkit.Must(t, json.Unmarshal([]byte(testkit.Read(t, "/var/lib/kvd-takeover/takeover.json")), &stored))
		testkit.Must(t, json.Unmarshal(stored["files"], &files))
		want := &record{
			Format: 1, Complete: true, Offline: true, KvdStarted: true, Installed: true,
			Unit: "etcd.service", EtcdVersion: "3.5.16", EtcdConfig: files["/etc/kvd/kvd.toml"],
			EtcdNeeds: []string{"/usr/bin/etcd", "/lib/systemd/system/etcd.service"},
			EtcdSettings: []string{
				"/etc/systemd/system/etcd.service", "/run/systemd/system/etcd.service", "/lib/systemd/system/etcd.service", "/etc/etcd/etcd.yml",
			},
			EtcdDataDir: "/var/lib/etcd/disk", EtcdLinks: map[string]string{"/var/lib/etcd/default": "/var/lib/etcd/disk"},
			EtcdDirs: []string{"/var/lib/etcd", "/var/lib/etcd", "/var/lib/etcd/disk"}, DataDir: "/var/lib/kvd",
			Members: []member.Member{
				{ID: 0x8e9e05c52164694d, Name: "one", PeerURLs: []string{"http://10.0.0.1:2380"}, ClientURLs: []string{"http://10.0.0.1:2379"}},
				{
					ID: 0x91bc3c398fb3c146, Name: "two", PeerURLs: []string{"http://10.0.0.2:2380"}, ClientURLs: []string{"http://10.0.0.2:2379"},
					Learner: true,
				},
			},
			Files: files,
		}
		r := testkit.Value(readRecord())(t)
		if !reflect.DeepEqual(r, want) {
			t.Fatalf("got  %+v\nwant %+v", r, want)
		}

		// A rollback must find the files that it removes and restores.
		for _, path := range append(r.placeholderFiles(), dropInPath(kvdUnit, dropInName), config.DefaultFile) {
			if r.Files[path] == "" {
				t.Errorf("the record lacks %s", path)
			}
		}
		testkit.Contains(t, testkit.Read(t, originalOf("/etc/etcd/etcd.yml")), "data-dir: /var/lib/etcd/default")
		if c := testkit.Value(loadWithoutDropIns(r.EtcdConfig))(t); c.Member.Name != "one" || c.Member.DataDir != r.DataDir {
			t.Errorf("etcd's settings are those of member %q in %s", c.Member.Name, c.Member.DataDir)
		}
	})
}
