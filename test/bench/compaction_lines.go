package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// dataSetLines returns the lines of the data sets that were filled. Their sizes are options, so lines cannot list them.
func (r *results) dataSetLines() (all []line) {
	var names []string
	for _, m := range r.Measurements {
		if name, ok := strings.CutSuffix(m.Workload, fillStep); ok && !slices.Contains(names, name) {
			names = append(names, name)
			all = append(all, linesOfDataSet(name)...)
		}
	}
	return all
}

// linesOfDataSet returns a data set's lines, or nil if there is no data set of that name.
func linesOfDataSet(name string) []line {
	const kubernetesInterval = 300 // seconds between kube-apiserver's compactions
	title := "Many keys × 256 B"
	size, isPods := strings.CutPrefix(name, podsName+"/")
	if isPods {
		title = size + " GB of pods"
	} else if name != smallCompactName {
		return nil
	}
	var cached, evicted goal
	tail := []goal{atMost(1), ofBaseAtMost(1)}
	switch gb, _ := strconv.ParseFloat(size, 64); gb {
	case 10:
		cached, evicted = atMost(1), atMost(0.5)
	case 30:
		cached, evicted, tail = ownAtMost(kubernetesInterval), ownAtMost(kubernetesInterval), []goal{{}}
	}
	return slices.Concat(
		[]line{
			{title + ": the fill", "wall", name + fillStep, wallTime, goal{}},
			{"", "database", name + fillStep, fileSize, goal{}},
		},
		compactionLines(title, "cached", name+cachedStep, cached, tail),
		compactionLines(title, "evicted", name+evictedStep, evicted, tail),
		[]line{
			{title + ": restart after kill -9", "until the first response", name + restartStep, wallTime, goal{}},
			{title + ": a new member", "until it serves the last key", name + learnerStep, wallTime, goal{}},
			{"", "its peak VmRSS", name + learnerStep, peakAfter, goal{}},
		})
}

// compactionLines returns the lines of one compaction. The updates' p99 has a line for each of its goals.
func compactionLines(title, state, workload string, wall goal, tail []goal) []line {
	all := []line{
		{fmt.Sprintf("%s: compaction, file %s, %d updates/s", title, state, updatesPerSecond), "wall", workload, wallTime, wall},
		{"", "CPU, updates included", workload, cpuTime, goal{}},
		{"", "resident share of the file", workload, residentShare, goal{}},
		{"", "read from the disk", workload, readFromDisk, goal{}},
		{"", "updates' p50", workload, latencyMedian, goal{}},
	}
	for _, g := range tail {
		all = append(all, line{"", "updates' p99", workload, latencyTail, g})
	}
	return all
}
