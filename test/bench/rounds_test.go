package main

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestSubjectsRunSequentiallyOrInterleaved(t *testing.T) {
	for turns, want := range map[int]string{
		1: "x:a1 y:a1 x:b1 y:b1 x:a2 y:a2 x:b2 y:b2",
		2: "x:a1 x:b1 x:a2 x:b2 y:a1 y:b1 y:a2 y:b2 x:a3 x:b3 x:a4 x:b4 y:a3 y:b3 y:a4 y:b4",
	} {
		b := benchmark{options: options{rounds: 2, turns: turns}, log: io.Discard, results: &results{Subjects: []*subject{{Name: "a"}, {Name: "b"}}}}
		testkit.Must(t, b.eachRound(t.Context(), "test", func(round int, subs []*subject) error {
			for _, work := range []string{"x", "y"} {
				testkit.Must(t, b.interleave(t.Context(), round, subs, work, func(int, stage) (metrics, error) { return metrics{}, nil }))
			}
			return nil
		}))
		var got []string
		for _, m := range b.results.Measurements {
			got = append(got, fmt.Sprint(m.Workload, ":", m.Subject, m.Round))
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%d turns: %q", turns, got)
		}
	}
}
