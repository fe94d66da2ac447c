package daemon

import (
	"reflect"
	"testing"

	"kvd/internal/api"
	"kvd/internal/bootstrap"
	"kvd/internal/limit/memlimit"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/testkit"
)

// The defaults are declared twice: in the configuration, and in each component for its tests and
// other users. This test keeps them equal.
func TestComponentDefaultsMatchTheConfiguration(t *testing.T) {
	p := &settings{config: configured(t)}
	own := replica.Options{}
	testkit.Must(t, own.Complete())
	given := p.replicaOptions()
	testkit.Must(t, given.Complete())
	sameDefaults(t, own, given)
	sameDefaults(t, api.Options{}.Complete(), p.apiOptions(nil).Complete())
	id := peer.Options{Member: 1, Cluster: 2}
	testkit.Must(t, id.Complete())
	none := testkit.Value(tlsLoader{config: p.config}.peers())(t)
	peers := peerOptions(p.config, &bootstrap.Member{ID: 1, Cluster: 2}, none)
	testkit.Must(t, peers.Complete())
	sameDefaults(t, id, peers)
}

// The limit applies to both members and proxies.
func TestOpenRequestsFollowTheMemoryLimit(t *testing.T) {
	p := &settings{config: configured(t), limit: memlimit.Limit{Bytes: 160 * mib, Heap: 120 * mib}}
	if got := p.apiOptions(nil).OpenRequestBytes; got != 120*mib/16 {
		t.Errorf("open requests may take %d bytes of a member's 120 MiB", got)
	}
	if got := p.proxyOptions().OpenRequestBytes; got != 30*mib {
		t.Errorf("open requests may take %d bytes of a proxy's 120 MiB", got)
	}
}

// sameDefaults compares the fields that a component has a default for.
func sameDefaults(t *testing.T, own, given any) {
	t.Helper()
	a, b := reflect.ValueOf(own), reflect.ValueOf(given)
	for i := range a.NumField() {
		if !a.Field(i).IsZero() && !reflect.DeepEqual(a.Field(i).Interface(), b.Field(i).Interface()) {
			t.Errorf("%T: %s is %v, and by the configuration %v", own, a.Type().Field(i).Name, a.Field(i), b.Field(i))
		}
	}
}

func TestIndexQuotaFollowsTheMemoryLimit(t *testing.T) {
	for _, tc := range []struct {
		option     string
		heap, want int64
	}{{"0", 0, 0}, {"0", 120 * mib, 60 * mib}, {"100MiB", 120 * mib, 100 * mib}, {"100MiB", 0, 100 * mib}, {"-1", 120 * mib, 0}} {
		p := &settings{config: configured(t, "--quota-index-bytes="+tc.option), limit: memlimit.Limit{Heap: tc.heap}}
		if services, upkeep := p.apiOptions(nil).Index.Quota, p.maintenanceOptions().IndexQuotaBytes; services != tc.want || upkeep != tc.want {
			t.Errorf("%+v: %d for the services, %d for upkeep", tc, services, upkeep)
		}
	}
}

func TestPackingAndDeletionsFollowTheMemoryLimit(t *testing.T) {
	for _, tc := range []struct {
		quota         string
		heap, ceiling int64
		packAbove     int
	}{{"0", 96 * mib, 96 * mib, 64 << 10}, {"1MiB", 768 * mib, 768 * mib, 256 << 10}, {"96MiB", 96 * mib, 120 * mib, 64 << 10}, {"-1", 0, 0, 256 << 10}} {
		s := &settings{config: configured(t, "--quota-index-bytes="+tc.quota), limit: memlimit.Limit{Heap: tc.heap}}
		if ceiling := s.apiOptions(nil).Index.Ceiling; ceiling != tc.ceiling || s.packAbove() != tc.packAbove {
			t.Errorf("%+v: deletions up to %d bytes, packing above %d keys", tc, ceiling, s.packAbove())
		}
	}
}
