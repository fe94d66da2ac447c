package main

import (
	"context"
	"fmt"
	"iter"
	"slices"
)

// groups yields the subjects that run together: each one alone or, with -turns, all of them.
func (b *benchmark) groups() iter.Seq[[]*subject] {
	together := 1
	if b.options.turns > 1 {
		together = len(b.results.Subjects)
	}
	return slices.Chunk(b.results.Subjects, together)
}

// eachRound calls runRound for each group of subjects in turn, in every round.
func (b *benchmark) eachRound(ctx context.Context, name string, runRound func(round int, subs []*subject) error) error {
	for round := 1; round <= b.options.rounds; round++ {
		for subs := range b.groups() {
			if err := runRound(round, subs); err != nil {
				err = fmt.Errorf("%s in round %d: %w", name, round, err)
				if err := b.record(ctx, measurement{Workload: name, Subject: subs[0].Name, Round: round}, err); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// interleave runs a workload on the subjects alternately and records the results. Each turn counts as a round.
func (b *benchmark) interleave(ctx context.Context, round int, subs []*subject, work string, run func(sub int, st stage) (metrics, error)) error {
	for turn := range b.options.turns * len(subs) {
		i, n := turn%len(subs), (round-1)*b.options.turns+turn/len(subs)+1
		m, err := run(i, b.stage(n))
		if err := b.record(ctx, measurement{work, subs[i].Name, n, m, ""}, err); err != nil {
			return err
		}
	}
	return nil
}
