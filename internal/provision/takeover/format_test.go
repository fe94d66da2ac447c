package takeover

import (
	"encoding/json"
	"reflect"
	"testing"

	"kvd/internal/config"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// test/testdata/formats/README.md says how the files were made.
func TestFirstTakeoverRecordIsRead(t *testing.T) {
	const root = "testdata/1.11.3"
	const path = root + recordPath
	var stored map[string]json.RawMessage
	var files map[string]string
	testkit.Must(t, json.Unmarshal([]byte(testkit.Read(t, path)), &stored))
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
	r := testkit.Value(readRecord(path))(t)
	if !reflect.DeepEqual(r, want) {
		t.Fatalf("got  %+v\nwant %+v", r, want)
	}

	// A rollback must find the files that it removes and restores.
	for _, path := range append(r.placeholderFiles(), dropInPath(kvdUnit, dropInName), config.DefaultFile) {
		if r.Files[path] == "" {
			t.Errorf("the record lacks %s", path)
		}
	}
	testkit.Contains(t, testkit.Read(t, root+originalOf("/etc/etcd/etcd.yml")), "data-dir: /var/lib/etcd/default")
	if c := testkit.Value(loadWithoutDropIns(r.EtcdConfig))(t); c.Member.Name != "one" || c.Member.DataDir != r.DataDir {
		t.Errorf("etcd's settings are those of member %q in %s", c.Member.Name, c.Member.DataDir)
	}
}
