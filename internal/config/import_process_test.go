package config

import (
	"fmt"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestImportProcessMakesPathsAbsolute(t *testing.T) {
	p := EtcdProcess{
		Source: "etcd", Dir: "/srv", Environ: []string{"HOME=/root", "ETCD_NAME=one"},
		Args: []string{"--trusted-ca-file", "tls/ca.pem", "--enable-v2", "--logger=capnslog", "--discovery=https://example.com/token"},
	}
	imported := testkit.Value(ImportProcess(p, files{}.read))(t)
	if got, want := fmt.Sprint(optionsOf(t, imported)), "map[data-dir:/srv/one.etcd name:one trusted-ca-file:/srv/tls/ca.pem]"; got != want || len(imported.Errors) > 0 {
		t.Errorf("got %s with the errors %v, want %s", got, imported.Errors, want)
	}

	p.Args = []string{"--config-file=etcd.yml"}
	imported = testkit.Value(ImportProcess(p, files{"/srv/etcd.yml": "name: two\nwal-dir: wal\n"}.read))(t)
	if got, want := fmt.Sprint(optionsOf(t, imported)), "map[data-dir:/srv/two.etcd name:two wal-dir:/srv/wal]"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}

	p.Args = []string{"--max-txn-ops=many"}
	imported = testkit.Value(ImportProcess(p, files{}.read))(t)
	if len(imported.Errors) != 1 || !strings.Contains(imported.Errors.Error(), "etcd's flag --max-txn-ops") {
		t.Errorf("an invalid value gave the errors %v", imported.Errors)
	}
}
