package main

import (
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestCompactionsAreMeasuredWithTheFileCachedAndEvicted(t *testing.T) {
	t.Parallel()
	args := []string{"-kvd", oracle.Kvd(t).Path, "-only", podsName, "-pods-gb", "0.01", "-history", "100", "-rounds", "1", "-settle", "50ms"}
	o := testkit.Value(parseOptions(args, io.Discard))(t)
	kvd := testkit.Value(newSubject(kvdName, o.kvd))(t)
	dir := t.TempDir()
	if strings.HasPrefix(fileSystem(dir), "tmpfs") {
		t.Skip("a file in tmpfs cannot be evicted")
	}
	var log strings.Builder
	b := benchmark{options: o, dir: dir, log: &log, results: &results{Subjects: []*subject{kvd}}}
	testkit.Must(t, b.dataSetRounds(t.Context()))
	want := []string{"pods/0.01/fill", "pods/0.01/cached", "pods/0.01/evicted"}
	var got []string
	for _, m := range b.results.Measurements {
		got = append(got, m.Workload)
	}
	mayNotEvict := strings.Contains(log.String(), errMayNotEvict.Error()) && slices.Equal(got, want[:2])
	if !slices.Equal(got, want) && !mayNotEvict {
		t.Fatalf("measured %q, with the faults %q", got, b.results.faults())
	}
	wantFigures(t, b.results.Measurements[1].Metrics, wallTime, cpuTime, latencyTail, residentShare)
	if !mayNotEvict {
		wantFigures(t, b.results.Measurements[2].Metrics, wallTime, cpuTime, latencyTail, readFromDisk)
	}
	if left := testkit.Value(os.ReadDir(dir))(t); len(left) > 0 {
		t.Errorf("%v was not deleted", left)
	}
}

func TestALearnerCopiesThePodsBesideOtherWrites(t *testing.T) {
	t.Parallel()
	o := testkit.Value(parseOptions([]string{"-kvd", oracle.Kvd(t).Path, "-only", podsLearnerName, "-pods-gb", "0.01"}, io.Discard))(t)
	kvd := testkit.Value(newSubject(kvdName, o.kvd))(t)
	b := benchmark{options: o, dir: t.TempDir(), log: io.Discard, results: &results{Subjects: []*subject{kvd}}}
	testkit.Must(t, b.dataSetRounds(t.Context()))
	if faults := b.results.faults(); len(faults) > 0 || len(b.results.Measurements) != 2 {
		t.Fatalf("measured %v, with the faults %q", b.results.Measurements, faults)
	}
}

func TestOnlyChoosesTheStepsOfPods(t *testing.T) {
	for only, want := range map[string]string{
		"pods":                    "/fill /cached /evicted /cached /evicted",
		"podsrestart,podslearner": "/fill /restart /learner",
	} {
		o := testkit.Value(parseOptions([]string{"-kvd=kvd", "-only", only, "-pods-gb", "30"}, io.Discard))(t)
		var got []string
		for _, d := range o.dataSets() {
			for _, s := range d.steps(2, 1) {
				got = append(got, s.name)
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("-only %s runs %q, want %s", only, got, want)
		}
	}
}

func TestUpdatesDuringACompactionAreComparedWithEtcdAndTheOlderBuild(t *testing.T) {
	r := &results{Measurements: []measurement{{Workload: "pods/10/fill", Subject: kvdName}}}
	for name, v := range map[string]float64{etcdName: 100, baseName: 30, kvdName: 40} {
		m := metrics{wallTime: v, latencyTail: v}
		r.Measurements = append(r.Measurements, measurement{Workload: "pods/10/evicted", Subject: name, Metrics: m})
	}
	var got []string
	for _, row := range r.table() {
		got = append(got, row[6]+": "+row[7])
	}
	if want := []string{"≤ 0.50: yes", "≤ 1.00: yes", "≤ 1.00 of base: NO"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
