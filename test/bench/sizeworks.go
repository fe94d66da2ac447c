package main

import (
	"context"
	"time"
)

// These are the steps of sizes whose cost must not grow. Each runs on the store and on its control.

const (
	// writesPerS is how many writes are measured for each second of -duration. Their
	// number is fixed, so that each size's compaction has as much to remove.
	writesPerS = 40_000
	sizeTurns  = 10
	// controlPrefix begins the name of a metric that is the control's.
	controlPrefix = "control_"
)

// reads returns a step that reads among so many keys, or all. It warms up for twice as long as it
// measures, so that the keys in use have been read before.
func reads(name string, among, callers int, build func(space, caller) op) step {
	return step{name, func(g *growingStore, ctx context.Context) (metrics, error) {
		st := g.stage
		st.warm = 2 * st.duration
		return g.load(ctx, &st, name, among, callers, build)
	}}
}

// writes returns a step that writes a fixed number of times among so many keys, or all.
func writes(name string, among int, build func(space, caller) op) step {
	return step{name, func(g *growingStore, ctx context.Context) (metrics, error) {
		st := g.stage
		st.warm, st.duration, st.limit = 0, time.Hour, int64(writesPerS*st.duration.Seconds())
		st.profile = profiler{} // a profile takes as long as the stage may
		return g.load(ctx, &st, name, among, 64, build)
	}}
}

// load lets callers work at the store and at its control by turns. The CPU of each counts in the other's turns, too:
// a garbage collection may last longer than a turn.
func (g *growingStore) load(ctx context.Context, st *stage, name string, among, callers int, build func(space, caller) op) (metrics, error) {
	var ops [2][]op
	for i, store := range []*growingStore{g, g.control} {
		conns, closeAll, err := dialMany(store.process.addr, min(callers, 8))
		if err != nil {
			return nil, err
		}
		defer closeAll()
		keys := store.keys
		keys.among = among
		for id := range callers {
			ops[i] = append(ops[i], build(keys, caller{conn: conns[id%len(conns)], id: id, seed: st.seed}))
		}
		if _, err := drive(ctx, ops[i], st.warm, st.limit); err != nil {
			return nil, err
		}
	}
	var done [2]tally
	var own metrics
	control, err := g.control.window(name, func() (_ tally, err error) {
		own, err = st.window(sizesName+"-"+name, func() (tally, error) {
			for turn := range 2 * sizeTurns {
				t, err := drive(ctx, ops[turn%2], st.duration/sizeTurns, st.limit/sizeTurns)
				if err != nil {
					return t, err
				}
				done[turn%2].ops += t.ops
				done[turn%2].wall += t.wall
			}
			return done[0], nil
		})
		return done[1], err
	})
	return metrics{cpuPerOp: own[cpuPerOp], readPerOp: own[readPerOp], controlPrefix + cpuPerOp: control[cpuPerOp]}, err
}

// compactBoth removes what the writes have left behind, in the control and then in the store.
func (g *growingStore) compactBoth(ctx context.Context) (metrics, error) {
	control, err := g.control.compact(ctx)
	if err != nil {
		return nil, err
	}
	m, err := g.compact(ctx)
	if err == nil {
		m[controlPrefix+cpuTime] = control[cpuTime]
	}
	return m, err
}

func (g *growingStore) compact(ctx context.Context) (metrics, error) {
	conn, err := dialPlain(g.process.addr)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return g.timed(sizesName+"-compact", func() error {
		_, err := compactOnce(ctx, conn)
		return err
	})
}
