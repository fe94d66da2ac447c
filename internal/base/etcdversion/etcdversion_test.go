package etcdversion

import "testing"

func TestOnlyOlderPatchReleasesSkipTxnPermissionChecks(t *testing.T) {
	for version, want := range map[string]bool{
		"3.4.23": true, "3.5.16": true, "3.5.29": true, "3.6.0-rc.1": true, "3.6.10": true,
		"3.5.30": false, "3.6.11": false, "3.7.0": false, "4.0.0": false, "": false, "x": false,
	} {
		if got := SkipsTxnPermissionChecks(version); got != want {
			t.Errorf("%q: got %t, want %t", version, got, want)
		}
	}
}
