package bootstrap

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestPrecheckFindsErrorsOfFirstStart(t *testing.T) {
	dir := t.TempDir()
	for _, c := range []struct {
		cluster    []Seed
		advertised string
		existing   bool
		want       string // "" if the member starts
	}{
		{[]Seed{{"a", []string{"http://127.0.0.1:1"}}, {"b", []string{"http://127.0.0.1:2"}}}, "http://127.0.0.1:1", false, ""},
		{[]Seed{{"b", []string{"http://127.0.0.1:1"}}}, "http://127.0.0.1:1", false, `couldn't find local name "a"`},
		{[]Seed{{"b", []string{"http://127.0.0.1:1"}}}, "http://127.0.0.1:1", true, `couldn't find local name "a"`},
		{[]Seed{{"a", []string{"http://127.0.0.1:3"}}}, "http://127.0.0.1:1", false, "missing from --initial-advertise-peer-urls"},
		// The cluster supplies the member's URL.
		{[]Seed{{"a", []string{"http://127.0.0.1:3"}}}, "http://127.0.0.1:1", true, ""},
		{[]Seed{{"a", []string{"http://a.example:3"}}}, "http://127.0.0.1:3", false, ""}, // The result depends on DNS.
		{[]Seed{{"a", []string{"http://127.0.0.1:1"}}, {"b", []string{"http://127.0.0.1:1"}}}, "http://127.0.0.1:1", false, "duplicate url"},
	} {
		o := &Options{DataDir: dir, Name: "a", Cluster: c.cluster, Advertised: []string{c.advertised}, Existing: c.existing}
		err := o.Precheck()
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%v: %v, want %q", c.cluster, err, c.want)
		}
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("it left %v, %v", left, err)
	}
}

// The start uses only the prepared rejoin, and ignores the bootstrap options.
func TestPrecheckAcceptsAPreparedRejoin(t *testing.T) {
	o := &Options{DataDir: t.TempDir(), Name: "d", Cluster: []Seed{{"a", []string{"http://127.0.0.1:1"}}}}
	if o.Precheck() == nil {
		t.Error("a first start without this member is foreseen to succeed")
	}
	testkit.Must(t, (&Rejoin{Member: 7, Name: "d", Cluster: []Seed{{"d", []string{"http://127.0.0.1:4"}}}}).Write(o.DataDir))
	testkit.Must(t, o.Precheck())
}

func TestDirectoryThatCannotBeCreatedIsDetectedBeforeStart(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "file")
	testkit.Must(t, os.WriteFile(file, nil, 0o600))
	if err := (&Options{DataDir: filepath.Join(dir, "a", "b")}).Paths().Writable(); err != nil {
		t.Error(err)
	}
	if err := (&Options{DataDir: filepath.Join(file, "a")}).Paths().Writable(); err == nil {
		t.Error("a directory in a file")
	}
	if err := (&Options{DataDir: dir, WALDir: file}).Paths().Writable(); err == nil {
		t.Error("a file in the place of the log's directory")
	}
}
