package oracle

import (
	"testing"

	"kvd/internal/testkit"
)

// An OlderEtcd is a release of etcd 3.5 or 3.6 that can run in one cluster with kvd.
type OlderEtcd struct {
	Name   string // the name of its subtests
	Line   string // major.minor
	Binary func(testing.TB) Binary
}

// OlderEtcds returns the releases with which mixed clusters are tested. Outside the long run, the
// first one skips the test that asks for its binary.
func OlderEtcds() []OlderEtcd {
	return []OlderEtcd{
		{"3.5.16", "3.5", func(t testing.TB) Binary {
			testkit.Long(t)
			return DebianEtcd(t, "3.5")
		}},
		{"3.5-latest", "3.5", Etcd35Latest},
		{"3.6-latest", "3.6", Etcd36},
	}
}
