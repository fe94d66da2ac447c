package config

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// The expected states are those that etcd 3.7.5 reports in etcd_server_feature_enabled for the same
// flags, except that the two corruption checks are enabled by default, and that
// WatchEagerProgress is kvd's own.
func TestGateStatesMatchEtcd(t *testing.T) {
	for given, want := range map[string]string{
		"":              "CompactHashCheck FastLeaseKeepAlive InitialCorruptCheck TxnModeWriteWithSharedBuffer WatchEagerProgress",
		"AllBeta=false": "CompactHashCheck InitialCorruptCheck WatchEagerProgress",
		"InitialCorruptCheck=false,LeaseCheckpoint=true": "CompactHashCheck FastLeaseKeepAlive LeaseCheckpoint TxnModeWriteWithSharedBuffer WatchEagerProgress",
		"CompactHashCheck=false,AllAlpha=true":           "AllAlpha FastLeaseKeepAlive InitialCorruptCheck LeaseCheckpoint LeaseCheckpointPersist PriorityRequest SetMemberLocalAddr StopGRPCServiceOnDefrag TxnModeWriteWithSharedBuffer WatchEagerProgress",
		"AllAlpha=true":                                  "AllAlpha CompactHashCheck FastLeaseKeepAlive InitialCorruptCheck LeaseCheckpoint LeaseCheckpointPersist PriorityRequest SetMemberLocalAddr StopGRPCServiceOnDefrag TxnModeWriteWithSharedBuffer WatchEagerProgress",
		"AllBeta=true":                                   "AllBeta CompactHashCheck FastLeaseKeepAlive InitialCorruptCheck TxnModeWriteWithSharedBuffer WatchEagerProgress",
		"AllAlpha=false":                                 "FastLeaseKeepAlive TxnModeWriteWithSharedBuffer",
	} {
		var g Gates
		testkit.Must(t, (gates{&g}).set(given))
		var on, beta []string
		for _, s := range g.States() {
			if s.On {
				on = append(on, string(s.Gate))
			}
			if s.Beta {
				beta = append(beta, string(s.Gate))
			}
		}
		if got := strings.Join(on, " "); got != want {
			t.Errorf("%q: on are %s, want %s", given, got, want)
		}
		if got := fmt.Sprint(beta); got != "[AllBeta FastLeaseKeepAlive TxnModeWriteWithSharedBuffer]" {
			t.Errorf("beta gates are %s", got)
		}
	}
}

func TestExplainListsEnabledGates(t *testing.T) {
	read := func(string) ([]byte, error) { return nil, os.ErrNotExist }
	for _, c := range []struct{ flag, want string }{
		{"--name=a", "CompactHashCheck=true,FastLeaseKeepAlive=true,InitialCorruptCheck=true,TxnModeWriteWithSharedBuffer=true,WatchEagerProgress=true"},
		{"--feature-gates=InitialCorruptCheck=false", "CompactHashCheck=true,FastLeaseKeepAlive=true,TxnModeWriteWithSharedBuffer=true,WatchEagerProgress=true"},
	} {
		text, _ := Explain([]string{"--config-file=", c.flag}, nil, read)
		if !strings.Contains(text, c.want+" ") {
			t.Errorf("%s: not %s:\n%s", c.flag, c.want, text)
		}
	}
}
