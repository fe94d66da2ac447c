package provision

import (
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"kvd/internal/backup"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/testkit"
)

// test/testdata/formats/README.md says how the files in testdata were made.

// "kvd cluster create" wrote its settings below marker comments, first to kvd.toml and later to kvd.toml.d.
func TestFirstClusterSettingsAreLoadedChangedAndReset(t *testing.T) {
	const (
		tls           = "/tmp/kvd-fixture/host1/data/tls/"
		usersSettings = "data-dir = \"/tmp/kvd-fixture/host1/data\"\nlocal-socket = \"/tmp/kvd-fixture/host1/s\"\nsystem-users = [\"0=root\"]\n"
	)
	for version, want := range map[string]struct{ home, token, afterReset string }{
		"1.11.3": {"kvd.toml", "kvd-UMFF3E4ZKPCWIMO67MNYAAFB6C", usersSettings},
		"1.12.0": {"kvd.toml.d/cluster.toml", "kvd-2H7CTRRKXMZKHJG4VBTBOZZ7HA", ""},
	} {
		t.Run(version, func(t *testing.T) {
			dir := testkit.Value(filepath.Abs(filepath.Join("testdata", version)))(t)
			home := filepath.Join(dir, want.home)
			f := &configFile{path: filepath.Join(dir, "kvd.toml")}
			testkit.Must(t, f.load())
			settings := []config.Setting{
				{Name: "name", Value: "host1"},
				{Name: "listen-peer-urls", Value: "https://10.0.0.1:2380"},
				{Name: "initial-advertise-peer-urls", Value: "https://10.0.0.1:2380"},
				{Name: "listen-client-urls", Value: "https://10.0.0.1:12379"},
				{Name: "advertise-client-urls", Value: "https://10.0.0.1:12379"},
				{Name: "cert-file", Value: tls + "client.crt"},
				{Name: "key-file", Value: tls + "member.key"},
				{Name: "trusted-ca-file", Value: tls + "clients.crt"},
				{Name: "client-cert-auth", Value: "true"},
				{Name: "peer-cert-file", Value: tls + "peer.crt"},
				{Name: "peer-key-file", Value: tls + "member.key"},
				{Name: "peer-trusted-ca-file", Value: tls + "members.crt"},
				{Name: "peer-client-cert-auth", Value: "true"},
				{Name: "auto-rejoin", Value: "true"},
				{Name: "autopilot", Value: "true"},
				{Name: "auto-compaction-retention", Value: "1h"},
				{Name: "initial-cluster-token", Value: want.token},
				{Name: "initial-cluster-state", Value: "existing"},
			}
			if problems := f.plan(settings, config.Reject); len(problems) > 0 || f.hasChanges() {
				t.Errorf("the configuration lacks %v: %v", f.planned, problems)
			}

			added := []config.Setting{{Name: "dead-after", Value: "20m"}}
			f.plan(added, config.Reject)
			byFile, _, err := f.assign(added)
			if files := slices.Collect(maps.Keys(byFile)); err != nil || !slices.Equal(files, []string{home}) {
				t.Errorf("a new setting goes to %v, want %s: %v", files, home, err)
			}

			rest, removed := withoutClusterLines([]byte(testkit.Read(t, home)), false)
			if string(rest) != want.afterReset || len(removed) != len(settings) {
				t.Errorf("a reset removes\n%s\nand leaves\n%s", strings.Join(removed, "\n"), rest)
			}
		})
	}
}

func TestFirstRecordsOfARestoreAreRead(t *testing.T) {
	data := &dataDirectory{layout: bootstrap.Options{DataDir: "testdata/1.13.0-dev"}}
	r := &restoration{recovery: &recovery{setup: setup{data: data}}}
	r.source = Source{Name: "file:///tmp/kvd-fixture/backup", Selection: `"" 0 "" ""`}
	if got := testkit.Read(t, filepath.Join(data.layout.Paths().Member, restoredFile)); got != r.source.record() {
		t.Errorf("the stored source is %q, but the same command now records %q", got, r.source.record())
	}

	// Any backup will do, because End supplies its revision.
	r.source.Target = "file://" + testkit.Value(filepath.Abs("../backup/testdata/1.4.0/plain/backup"))(t)
	for end, hasAdvanced := range map[int64]bool{12: false, 13: true} {
		r.source.End = func(*backup.History) int64 { return end }
		if err := r.checkSourceUnchanged(t.Context()); (err != nil) != hasAdvanced {
			t.Errorf("a backup that ends at revision %d gives the error %v", end, err)
		}
	}
}
