package record

import (
	"reflect"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// test/testdata/formats/README.md says how the file was made.
func TestFirstServiceRecordIsRead(t *testing.T) {
	const (
		mount  = "/tmp/kvd-fixture"
		file   = mount + "/host1/kvd.toml"
		dropIn = file + ".d/cluster.toml"
		data   = mount + "/host1/data"
	)
	want := record{
		ConfigFile: file,
		Sources: map[string]string{
			"data-dir": file, "name": dropIn,
			"listen-client-urls": dropIn, "cert-file": dropIn, "trusted-ca-file": dropIn, "client-cert-auth": dropIn,
			"listen-peer-urls": dropIn, "peer-cert-file": dropIn, "peer-trusted-ca-file": dropIn, "peer-client-cert-auth": dropIn,
		},
		Member: 0x9dd3563c047252fb, Cluster: 9266366201250825393, DataDir: data,
		Database: location{Path: data + "/member/snap/db", Mount: mount}, WAL: location{Path: data + "/member/wal", Mount: mount},
		Written: time.Date(2027, 1, 5, 8, 22, 25, 96600291, time.UTC),
	}
	if got := testkit.Value(read("testdata/1.12.0"))(t); !reflect.DeepEqual(got, want) {
		t.Errorf("got  %#v\nwant %#v", got, want)
	}
}
