package main

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
)

// maxGrowth is the factor by which a cost may grow from the smallest size to any other. It does not apply to
// memory, restarts and copies.
const maxGrowth = 1.2

// sizeLine is one line of the table of sizes.
type sizeLine struct {
	figure string // as shown
	step   string
	metric string
	flat   bool            // the goal is maxGrowth
	atMost map[int]float64 // or these values, by size
}

func sizeLines() []sizeLine {
	const million = 1_000_000
	return []sizeLine{
		{"Put to any key: CPU", "put", cpuPerOp, true, nil},
		{"Range of one of 100,000 keys: CPU", "get", cpuPerOp, true, nil},
		{"Range of any key: CPU", "getall", cpuPerOp, true, nil},
		{"the same: read from the disk", "getall", readPerOp, false, nil},
		{"update of one of 100,000 keys: CPU", "update", cpuPerOp, true, nil},
		{"page of 100 keys: CPU", "page", cpuPerOp, true, nil},
		{"compaction of as many rows: CPU", "compact", cpuTime, true, nil},
		{"the same: wall", "compact", wallTime, false, nil},
		{"defragmentation: wall", "defrag", wallTime, false, nil},
		{"the same: CPU", "defrag", cpuTime, false, nil},
		{"database after it", "defrag", fileSize, false, nil},
		{"new member, until it serves", "learner", wallTime, false, nil},
		{"its peak VmRSS", "learner", peakAfter, false, nil},
		{"graceful stop", "restart", "stop_s", false, nil},
		{"restart, until the first answer", "restart", wallTime, false, map[int]float64{million: 0.5, 10 * million: 3}},
		{"the same, until all keys are counted", "restart", wholeWall, false, nil},
		{"restart after kill -9, until the first answer", "crash", wallTime, false, nil},
		{"VmRSS after the fill", "fill", residentAfter, false, map[int]float64{10 * million: 1200}},
		{"peak VmRSS during the fill", "fill", peakAfter, false, nil},
		{"VmRSS after the restart", "restart", residentAfter, false, map[int]float64{10 * million: 900}},
		{"peak VmRSS during the restart", "restart", peakAfter, false, nil},
	}
}

// bySize returns a line's value for each size at which it was measured.
func (r *results) bySize(subject string, l sizeLine) map[int]float64 {
	values := map[int]float64{}
	for _, m := range r.Measurements {
		if v, ok := m.Metrics[l.metric]; ok && m.Subject == subject && m.Workload == sizesName+"/"+l.step {
			values[int(m.Metrics[keyCount])] = v
		}
	}
	return values
}

// sizesTable returns a subject's table of sizes with its header, or nil if it has none.
func (r *results) sizesTable(subject string) [][]string {
	sizes := slices.Sorted(maps.Keys(r.bySize(subject, sizeLine{step: "fill", metric: keyCount})))
	if len(sizes) == 0 {
		return nil
	}
	head := []string{subject + ", keys of 256 B"}
	for _, size := range sizes {
		head = append(head, amount(size))
	}
	cells := [][]string{append(head, "growth", "goal", "reached?")}
	for _, l := range sizeLines() {
		values := r.bySize(subject, l)
		controls := r.bySize(subject, sizeLine{step: l.step, metric: controlPrefix + l.metric})
		row, growth := []string{l.figure}, math.NaN()
		for i, size := range sizes {
			v, ok := values[size]
			if !ok {
				v = math.NaN()
			}
			cell, ratio := figure(l.metric, v), v/values[sizes[0]]
			if control, ok := controls[size]; ok {
				ratio = v / control
				cell += " (" + figure("", ratio) + ")"
			}
			if row = append(row, cell); i > 0 && (math.IsNaN(growth) || ratio > growth) {
				growth = ratio
			}
		}
		if math.IsInf(growth, 1) { // the first size has a value of zero
			growth = math.NaN()
		}
		goal, reached := l.evaluate(values, growth)
		cells = append(cells, append(row, figure("", growth), goal, reached))
	}
	return cells
}

// evaluate writes the line's goals, and whether each is reached.
func (l sizeLine) evaluate(values map[int]float64, growth float64) (goals, reached string) {
	if l.flat {
		return "growth " + atMost(maxGrowth).String(), atMost(maxGrowth).reached(growth)
	}
	var each, met []string
	for _, size := range slices.Sorted(maps.Keys(l.atMost)) {
		if v, ok := values[size]; ok {
			each = append(each, fmt.Sprintf("≤ %s at %s", figure(l.metric, l.atMost[size]), amount(size)))
			met = append(met, atMost(l.atMost[size]).reached(v))
		}
	}
	if len(each) == 0 {
		return "–", "–"
	}
	return strings.Join(each, "; "), strings.Join(met, "; ")
}

// amount writes a number of keys.
func amount(n int) string {
	if n%1_000_000 == 0 {
		return fmt.Sprintf("%d million", n/1_000_000)
	}
	return fmt.Sprint(n)
}

// sizeSummary is a step's line of progress.
func (m *measurement) sizeSummary() string {
	parts := []string{amount(int(m.Metrics[keyCount])) + " keys"}
	for _, l := range sizeLines() {
		if m.Workload != sizesName+"/"+l.step {
			continue
		}
		parts = append(parts, l.figure+" "+figure(l.metric, m.Metrics[l.metric]))
		if control, ok := m.Metrics[controlPrefix+l.metric]; ok {
			parts = append(parts, "the control "+figure(l.metric, control))
		}
	}
	return strings.Join(parts, "; ")
}
