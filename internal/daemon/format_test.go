package daemon

import (
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"kvd/internal/config"
	"kvd/internal/testkit"
)

// test/testdata/formats/README.md says how the files in testdata were made.

// fixtureConfig returns the configuration of a member that has the built-in CA, and whose data directory is in testdata.
func fixtureConfig(t *testing.T) *config.Config {
	t.Helper()
	dir := testkit.Value(filepath.Abs("testdata/1.13.0-dev"))(t)
	c := testkit.Value(config.Preview(os.DevNull, []string{"KVD_DATA_DIR=" + dir, "KVD_AUTO_COMPACTION_RETENTION=1h"}, nil))(t)
	c.PeerTLS.CertFile = filepath.Join(dir, "tls/peer.crt")
	return c
}

func TestFirstAddressRecordIsRead(t *testing.T) {
	own := netip.MustParseAddr("10.0.0.1")
	want := addressRecord{
		Configured: own, Address: own, Interface: "eth0",
		Others: []netip.Addr{netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("10.0.0.3"), netip.MustParseAddr("10.0.0.4")},
	}
	if got := readAddressRecord(fixtureConfig(t), own); !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

func TestMemberWithTheSharedSettingsMarkerSharesItsCompaction(t *testing.T) {
	want := map[string]string{"auto-compaction-retention": "1h"}
	if got := fixtureConfig(t).Shared(); !reflect.DeepEqual(got, want) {
		t.Errorf("joining hosts inherit %v, want %v", got, want)
	}
}
