package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"hash/maphash"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	tlsinfo "go.etcd.io/etcd/client/pkg/v3/transport"

	"kvd/test/bench/harness"
)

const turnTimeout = 2 * time.Minute

// A bench measures cells, one at a time.
type bench struct {
	options
	isTimed     bool     // If not, it only checks the answers, of two operations.
	serverFlags []string // for all members

	work           string // the directory of all data
	kvd, reference *subject
	stores         map[int]*store // by size
	certificate    *tlsinfo.TLSInfo
	clientTLS      *tls.Config
	turns          int // so far, of kvd; names the scratch prefixes
}

// newBench returns a bench that keeps its files in the directory work. The caller must close it.
func newBench(o options, work string, kvd, reference programs) (b *bench, err error) {
	b = &bench{options: o, work: work, isTimed: true, stores: map[int]*store{}}
	b.kvd = &subject{programs: kvd, name: "kvd", bench: b, templates: map[*store]*template{}}
	b.reference = &subject{programs: reference, name: "reference", bench: b, templates: map[*store]*template{}}
	if b.certificate, err = harness.WriteCertificate(work, "bench"); err != nil {
		return nil, err
	}
	b.clientTLS, err = tlsinfo.TLSInfo{TrustedCAFile: b.certificate.TrustedCAFile}.ClientConfig()
	return b, err
}

func (b *bench) close() {
	b.kvd.discard()
	b.reference.discard()
}

func (b *bench) newDir(t *turn) string {
	dir, err := os.MkdirTemp(b.work, t.subject.name)
	t.must(err)
	return dir
}

func (b *bench) storeOf(s site) *store {
	size := b.small
	if s.large {
		size = b.large
	}
	if b.stores[size] == nil {
		b.stores[size] = newStore(b.seed, size)
	}
	return b.stores[size]
}

// A side is one of the two things that a cell compares.
type side struct {
	subject *subject
	run     func(*turn)
	samples *[]sample
}

// measure runs the rounds of a cell that fit into the allowance, and at least one. A failure is in the result.
func (b *bench) measure(ctx context.Context, c cell, allowance time.Duration) result {
	r := result{Name: c.id(), Site: c.site.name, Operations: b.operations(c), IsLinear: c.linear, IsExtra: c.baseline.run != nil}
	sides := []side{{b.kvd, c.run, &r.Kvd}, {b.reference, c.run, &r.Reference}}
	if r.IsExtra && b.reference.isEtcd {
		sides[1].subject, sides[1].run, r.Baseline = b.kvd, c.baseline.run, c.baseline.name
	}
	memory := &cellMemory{seed: maphash.MakeSeed(), correct: map[uint64]bool{}, agreed: map[int]string{}, used: map[string]bool{}}
	err := b.prepare(ctx, c, memory, sides)
	if err == nil {
		err = b.runRounds(ctx, c, memory, sides, time.Now().Add(allowance), &r)
	}
	if err == nil && b.profile != "" {
		err = b.saveProfiles(ctx, c, memory)
	}
	if err != nil {
		r.Failure = err.Error()
	}
	if err != nil || c.spoils {
		for _, s := range sides {
			s.subject.discard()
		}
	}
	r.used = memory.used
	return r
}

// prepare builds the stores and starts the servers of both sides at the same time, which shortens the run.
func (b *bench) prepare(ctx context.Context, c cell, memory *cellMemory, sides []side) error {
	if c.via == viaOffline || sides[0].subject == sides[1].subject {
		return nil
	}
	var errs [2]error
	var group sync.WaitGroup
	for i, s := range sides {
		t := b.newTurn(c, memory, s.subject, 1)
		group.Go(func() { errs[i] = t.within(ctx, func(t *turn) { t.deploy() }) })
	}
	group.Wait()
	return errors.Join(errs[:]...)
}

// operations returns the number of operations in a turn.
func (b *bench) operations(c cell) int {
	n := max(c.n, 1)
	if c.linear && c.site.large {
		n = max(n*b.small/b.large, 1)
	}
	switch {
	case c.isCommand() && (c.linear || !b.isTimed):
		return 1
	case c.isCommand() || !b.isTimed:
		return min(n, 2)
	}
	return n
}

func (b *bench) runRounds(ctx context.Context, c cell, memory *cellMemory, sides []side, end time.Time, r *result) error {
	first := 1
	if b.isTimed && r.Operations > 1 && !c.site.restarted && !c.isCommand() {
		first = 0
	}
	var kvdWork work
	for round := first; round <= b.rounds; round++ {
		b.turns++
		began := time.Now()
		for i := range sides {
			index := (i + round) % len(sides) // The sides alternate in going first.
			s := sides[index]
			t := b.newTurn(c, memory, s.subject, round)
			if r.Baseline != "" {
				t.scratch += fmt.Sprintf("%d/", index) // Both sides use one server.
			}
			if err := t.play(ctx, s.run); err != nil {
				return fmt.Errorf("%s: %w", s.subject.name, err)
			}
			if round > 0 {
				*s.samples = append(*s.samples, t.sample)
			}
			if index == 0 {
				kvdWork = t.work
			}
		}
		if round > 0 && time.Since(began) > time.Until(end) {
			break
		}
	}
	if !b.isTimed {
		return nil
	}
	return errors.Join(b.chargeGarbage(ctx, c, memory, sides), b.measureFloor(ctx, c, memory, kvdWork, r))
}

func (b *bench) newTurn(c cell, memory *cellMemory, s *subject, round int) *turn {
	t := &turn{
		cell: c, tally: &tally{memory: memory}, bench: b, subject: s, store: b.storeOf(c.site), n: b.operations(c), round: round,
		rand: rand.New(rand.NewPCG(b.seed, uint64(2+round))), scratch: fmt.Sprintf("/scratch/%05d/", b.turns),
	}
	if round == 0 {
		t.n = max(t.n/5, 1)
	}
	return t
}

// within runs do with the turn's context and directory. The turn's streams end when it returns.
func (t *turn) within(ctx context.Context, do func(*turn)) error {
	ctx, cancel := context.WithTimeout(ctx, turnTimeout)
	defer cancel()
	t.ctx = ctx
	return t.try(func(t *turn) {
		t.dir = t.bench.newDir(t)
		defer os.RemoveAll(t.dir) //nolint:errcheck // The run removes its whole directory at the end.
		do(t)
	})
}

// play starts what the cell needs, and runs a row's code.
func (t *turn) play(ctx context.Context, run func(*turn)) error {
	return t.within(ctx, func(t *turn) {
		if t.via != viaOffline {
			d := t.deploy()
			if t.site.restarted {
				t.stop(d.target)
				t.start(d.target)
			}
			t.server, t.login = d.target, d.user
			if t.via == viaProxy || t.via == viaGateway {
				t.server = t.front(d, t.via)
				t.memory.used["kvd "+t.via+" start"] = true
			}
		}
		run(t)
		t.want(t.Elapsed > 0, "the row has timed nothing")
		if d := t.subject.live; d != nil {
			d.isUsed = true
		}
	})
}

// chargeGarbage spreads the cost of the garbage that a cell has left over its rounds.
func (b *bench) chargeGarbage(ctx context.Context, c cell, memory *cellMemory, sides []side) (err error) {
	if c.via == viaOffline || c.site.restarted {
		return nil
	}
	for _, s := range sides {
		err = errors.Join(err, b.newTurn(c, memory, s.subject, 1).within(ctx, func(t *turn) {
			due := t.collect(s.subject.live) / time.Duration(len(*s.samples))
			for i := range *s.samples {
				(*s.samples)[i].CPU += due
				(*s.samples)[i].GarbageCPU = due
			}
		}))
	}
	return err
}

// measureFloor measures the floor once, and keeps the lowest of three results if the cell's verdict depends on it.
func (b *bench) measureFloor(ctx context.Context, c cell, memory *cellMemory, w work, r *result) error {
	if r.IsExtra {
		return nil
	}
	return b.newTurn(c, memory, b.kvd, 1).within(ctx, func(t *turn) {
		r.Floor = t.floorOf(w)
		for i := 1; i < 3 && r.cpuRatio() > cpuTarget; i++ {
			for name, cpu := range t.floorOf(w) {
				r.Floor[name] = min(r.Floor[name], cpu)
			}
		}
	})
}
