package config

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// Gate is the name of a feature gate, as in etcd.
type Gate string

// The gates of etcd 3.7.5.
const (
	CompactHashCheck             Gate = "CompactHashCheck"
	FastLeaseKeepAlive           Gate = "FastLeaseKeepAlive"
	InitialCorruptCheck          Gate = "InitialCorruptCheck"
	LeaseCheckpoint              Gate = "LeaseCheckpoint"
	LeaseCheckpointPersist       Gate = "LeaseCheckpointPersist"
	PriorityRequest              Gate = "PriorityRequest"
	SetMemberLocalAddr           Gate = "SetMemberLocalAddr"
	StopGRPCServiceOnDefrag      Gate = "StopGRPCServiceOnDefrag"
	TxnModeWriteWithSharedBuffer Gate = "TxnModeWriteWithSharedBuffer"

	// allAlpha and allBeta apply to every gate of that stage that is not set individually.
	allAlpha Gate = "AllAlpha"
	allBeta  Gate = "AllBeta"
)

// WatchEagerProgress is kvd's own gate, which etcd rejects. It counts as alpha.
const WatchEagerProgress Gate = "WatchEagerProgress"

// isBeta reports whether a gate is in the beta stage in etcd. etcd enables beta gates by default and
// disables alpha gates.
func (g Gate) isBeta() bool { return g == FastLeaseKeepAlive || g == TxnModeWriteWithSharedBuffer }

// onByDefault reports whether a gate is enabled by default. In addition to the beta gates, kvd
// enables the corruption checks, which detect diverged members, and eager progress notifications.
//
// Lease checkpoints must stay disabled, as in etcd. They are part of the database and of its
// snapshots, and an etcd without the gate renews a lease only for the time in its checkpoint.
func (g Gate) onByDefault() bool {
	return g.isBeta() || g == CompactHashCheck || g == InitialCorruptCheck || g == WatchEagerProgress
}

func knownGates() []Gate {
	return []Gate{
		CompactHashCheck, FastLeaseKeepAlive, InitialCorruptCheck, LeaseCheckpoint, LeaseCheckpointPersist,
		PriorityRequest, SetMemberLocalAddr, StopGRPCServiceOnDefrag, TxnModeWriteWithSharedBuffer, WatchEagerProgress,
	}
}

func gateNames() string {
	names := []string{string(allAlpha), string(allBeta)}
	for _, g := range knownGates() {
		names = append(names, string(g))
	}
	return strings.Join(names, ", ")
}

// Gates holds the feature gates that were set explicitly.
type Gates struct {
	set map[Gate]bool
}

// On reports whether a feature is enabled.
func (g Gates) On(gate Gate) bool {
	if on, ok := g.set[gate]; ok {
		return on
	}
	if all, ok := g.set[allBeta]; ok && gate.isBeta() {
		return all
	}
	if all, ok := g.set[allAlpha]; ok && !gate.isBeta() {
		return all
	}
	return gate.onByDefault()
}

// GateState is the stage and state of one gate.
type GateState struct {
	Gate Gate
	Beta bool // false means alpha
	On   bool
}

// States returns the state of every gate, including AllAlpha and AllBeta, sorted by name.
func (g Gates) States() []GateState {
	all := []GateState{{allAlpha, false, g.set[allAlpha]}, {allBeta, true, g.set[allBeta]}}
	for _, gate := range knownGates() {
		all = append(all, GateState{gate, gate.isBeta(), g.On(gate)})
	}
	return all
}

// gates is the option value for Gates. As in etcd, repeated uses of the flag accumulate.
type gates struct{ to *Gates }

func (g gates) reset() { g.to.set = nil }

func (g gates) set(s string) error {
	added := map[Gate]bool{}
	for pair := range strings.SplitSeq(s, ",") {
		if pair == "" {
			continue
		}
		name, value, ok := strings.Cut(pair, "=")
		name, value = strings.TrimSpace(name), strings.TrimSpace(value)
		if !ok {
			return fmt.Errorf("missing bool value for %s", name)
		}
		on, err := strconv.ParseBool(value)
		if err != nil {
			return fmt.Errorf("invalid value of %s=%s, err: %w", name, value, err)
		}
		if gate := Gate(name); !slices.Contains(knownGates(), gate) && gate != allAlpha && gate != allBeta {
			if hint := didYouMean(name, strings.Split(gateNames(), ", ")); hint != "" {
				return fmt.Errorf("unrecognized feature gate: %s; %s", name, hint)
			}
			return fmt.Errorf("unrecognized feature gate: %s", name)
		}
		added[Gate(name)] = on
	}
	merged := maps.Clone(g.to.set)
	if merged == nil {
		merged = map[Gate]bool{}
	}
	maps.Copy(merged, added)
	g.to.set = merged
	return nil
}

func (g gates) text() string {
	pairs := make([]string, 0, len(g.to.set))
	for gate, on := range g.to.set {
		pairs = append(pairs, fmt.Sprintf("%s=%t", gate, on))
	}
	slices.Sort(pairs)
	return strings.Join(pairs, ",")
}

// effective lists the enabled gates.
func (g gates) effective() string {
	var on []string
	for _, gate := range knownGates() {
		if g.to.On(gate) {
			on = append(on, string(gate)+"=true")
		}
	}
	return strings.Join(on, ",")
}

func (gates) want() string { return "list of GATE=true or GATE=false" }

// toml accepts a table of booleans as well as a list.
func (gates) toml(v any) (string, bool) {
	table, ok := v.(map[string]any)
	if !ok {
		return tomlList(v)
	}
	var pairs []string
	for _, name := range slices.Sorted(maps.Keys(table)) {
		on, ok := table[name].(bool)
		if !ok {
			return "", false
		}
		pairs = append(pairs, fmt.Sprintf("%s=%t", name, on))
	}
	return strings.Join(pairs, ","), true
}
