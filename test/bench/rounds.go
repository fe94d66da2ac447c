package main

import (
	"context"
	"fmt"
	"slices"
)

// eachRound calls play for one subject after the other, again and again; with turns, for all of them together.
func (c *contest) eachRound(ctx context.Context, name string, play func(round int, subs []*subject) error) error {
	together := 1
	if c.options.turns > 1 {
		together = len(c.results.Subjects)
	}
	for round := 1; round <= c.options.rounds; round++ {
		for subs := range slices.Chunk(c.results.Subjects, together) {
			if err := play(round, subs); err != nil {
				err = fmt.Errorf("%s in round %d: %w", name, round, err)
				if err := c.record(ctx, measurement{Workload: name, Subject: subs[0].Name, Round: round}, err); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// takeTurns records a work of each subject by turns. Each turn counts as a round.
func (c *contest) takeTurns(ctx context.Context, round int, subs []*subject, work string, run func(sub int, st stage) (metrics, error)) error {
	for turn := range c.options.turns * len(subs) {
		i, n := turn%len(subs), (round-1)*c.options.turns+turn/len(subs)+1
		m, err := run(i, c.stage(n))
		if err := c.record(ctx, measurement{work, subs[i].Name, n, m, ""}, err); err != nil {
			return err
		}
	}
	return nil
}
