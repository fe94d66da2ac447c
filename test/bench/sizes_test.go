package main

import (
	"io"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestEveryLineOfSizesIsMeasuredAtEachSize(t *testing.T) {
	testkit.Long(t)
	t.Parallel()
	o := testkit.Value(parseOptions([]string{"-kvd", oracle.Kvd(t).Path, "-sizes", "0.001,0.002", "-duration", "100ms", "-settle", "0s"}, io.Discard))(t)
	o.duration /= 10
	kvd := testkit.Value(newSubject(kvdName, o.kvd))(t).with("--unsafe-no-fsync", "--compaction-batch-limit=100000")
	b := benchmark{options: o, dir: t.TempDir(), log: io.Discard, results: &results{Subjects: []*subject{kvd}}}
	testkit.Must(t, b.sizes(t.Context()))
	table := b.results.sizesTable(kvdName)
	if faults := b.results.faults(); len(faults) > 0 || len(table) != 1+len(sizeLines()) {
		t.Fatalf("%d lines, faults: %q", len(table), faults)
	}
	for i, row := range table[1:] {
		if slices.Contains(row[1:3], "–") || sizeLines()[i].flat != strings.Contains(row[2], "(") {
			t.Errorf("a figure is missing: %q", row)
		}
	}
}

func TestSizeGoalsUseTheLargestGrowthOrAFixedSize(t *testing.T) {
	r := &results{}
	for size, v := range map[float64]float64{1e6: 1, 10e6: 1.5, 30e6: 1.1} {
		r.Measurements = append(r.Measurements,
			measurement{Workload: "sizes/fill", Subject: kvdName, Metrics: metrics{keyCount: size}},
			measurement{Workload: "sizes/put", Subject: kvdName, Metrics: metrics{keyCount: size, cpuPerOp: v}},
			measurement{Workload: "sizes/get", Subject: kvdName, Metrics: metrics{keyCount: size, cpuPerOp: v, controlPrefix + cpuPerOp: v / 1.1}},
			measurement{Workload: "sizes/restart", Subject: kvdName, Metrics: metrics{keyCount: size, wallTime: v}})
	}
	var rows []string
	for _, row := range r.sizesTable(kvdName) {
		rows = append(rows, strings.Join(row[1:], "|"))
	}
	for _, want := range []string{
		"1 million|10 million|30 million|growth|goal|reached?",
		"1.0 µs|1.5 µs|1.1 µs|1.50|growth ≤ 1.20|NO",
		"1.0 µs (1.10)|1.5 µs (1.10)|1.1 µs (1.10)|1.10|growth ≤ 1.20|yes",
		"1.00 s|1.50 s|1.10 s|1.50|≤ 0.50 s at 1 million; ≤ 3.00 s at 10 million|NO; yes",
	} {
		if !slices.Contains(rows, want) {
			t.Errorf("no %q in %q", want, rows)
		}
	}
}

func TestSizesLargerThanTheDiskAreRejectedEarly(t *testing.T) {
	if err := checkDiskSpace(t.TempDir(), 1<<50); err == nil || !strings.Contains(err.Error(), "GB are free") {
		t.Errorf("got %v", err)
	}
}
