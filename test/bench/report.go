package main

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"kvd/test/bench/harness"
)

// Names of the columns.
const (
	etcdName = "etcd"
	kvdName  = "kvd"
	baseName = "base" // an older build of kvd
)

// results is all that a run has found, and what -out keeps.
type results struct {
	Began        time.Time     `json:"began"`
	Took         string        `json:"took"`
	Machine      machine       `json:"machine"`
	Options      string        `json:"options"`
	Subjects     []*subject    `json:"subjects"`
	Peers        []*subject    `json:"peers,omitempty"` // other systems, which run only the peer workloads
	Measurements []measurement `json:"measurements"`
}

// measurement is one workload in one round on one subject.
type measurement struct {
	Workload string  `json:"workload"`
	Subject  string  `json:"subject"`
	Round    int     `json:"round"`
	Metrics  metrics `json:"metrics,omitempty"`
	Fault    string  `json:"fault,omitempty"` // then there are no metrics
}

// values returns a metric's value of every round without a fault.
func (r *results) values(workload, subject, metric string) []float64 {
	var values []float64
	for _, m := range r.Measurements {
		if v, ok := m.Metrics[metric]; ok && m.Workload == workload && m.Subject == subject {
			values = append(values, v)
		}
	}
	return values
}

// faults lists what went wrong, in order.
func (r *results) faults() []string {
	var all []string
	for _, m := range r.Measurements {
		if m.Fault != "" {
			all = append(all, fmt.Sprintf("%s, %s, round %d: %s", m.Workload, m.Subject, m.Round, m.Fault))
		}
	}
	return all
}

var header = []string{"work", "figure", etcdName, kvdName, "ratio", "by round", "goal", "reached?"}

// baseHeader follows if an older build was measured, too.
var baseHeader = []string{baseName, kvdName + " / " + baseName, "by round"}

// header returns the names of the table's columns.
func (r *results) header() []string {
	if !r.hasBase() {
		return header
	}
	return slices.Concat(header, baseHeader)
}

func (r *results) hasBase() bool {
	return slices.ContainsFunc(r.Measurements, func(m measurement) bool { return m.Subject == baseName })
}

// part is a section of a document. A run replaces it only if it has measured it.
type part struct {
	name   string
	tables [][][]string // each with its header
}

// parts are those that have anything to show.
func (r *results) parts() []part {
	var parts []part
	bench := part{name: "bench"}
	if cells := r.table(); len(cells) > 0 {
		bench.tables = append(bench.tables, append([][]string{r.header()}, cells...))
	}
	if cells := r.peerTable(); cells != nil {
		bench.tables = append(bench.tables, cells)
	}
	if bench.tables != nil {
		parts = append(parts, bench)
	}
	sizes := part{name: sizesName}
	for _, s := range r.Subjects {
		if cells := r.sizesTable(s.Name); cells != nil {
			sizes.tables = append(sizes.tables, cells)
		}
	}
	if sizes.tables != nil {
		parts = append(parts, sizes)
	}
	return parts
}

// table returns the lines that have anything to show, as cells.
func (r *results) table() [][]string {
	var cells [][]string
	var work string
	hasBase := r.hasBase()
	for _, l := range slices.Concat(lines(), r.dataSetLines()) {
		if l.work != "" {
			work = l.work
		}
		etcd := r.values(l.workload, etcdName, l.metric)
		kvd := r.values(l.workload, kvdName, l.metric)
		base := r.values(l.workload, baseName, l.metric)
		if len(etcd)+len(kvd)+len(base) == 0 {
			continue
		}
		ratio := harness.Median(kvd) / harness.Median(etcd)
		compared := ratio
		if l.goal.own {
			compared = harness.Median(kvd)
		}
		if l.goal.base {
			compared = harness.Median(kvd) / harness.Median(base)
		}
		if l.goal.versus != "" {
			compared = harness.Median(kvd) / harness.Median(r.values(l.goal.versus, kvdName, l.metric))
		}
		row := []string{
			work, l.figure,
			figure(l.metric, harness.Median(etcd)), figure(l.metric, harness.Median(kvd)),
			figure("", ratio), byRound(kvd, etcd),
			l.goal.of(l.metric), l.goal.reached(compared),
		}
		if hasBase {
			row = append(row, figure(l.metric, harness.Median(base)), figure("", harness.Median(kvd)/harness.Median(base)), byRound(kvd, base))
		}
		cells = append(cells, row)
		work = "" // only a workload's first line shows its name
	}
	return cells
}

// byRound writes the smallest and the largest ratio of a round.
func byRound(over, under []float64) string {
	low, high := harness.Pairwise(over, under)
	if math.IsNaN(low) {
		return "–"
	}
	return fmt.Sprintf("%.2f – %.2f", low, high)
}

// figure writes a value with the unit that the metric's name ends in.
func figure(metric string, v float64) string {
	switch {
	case math.IsNaN(v) || math.IsInf(v, 0):
		return "–"
	case strings.HasSuffix(metric, "_count"):
		return fmt.Sprintf("%g", v)
	case strings.HasSuffix(metric, "_per_s"):
		return fmt.Sprintf("%.0f/s", v)
	case strings.Contains(metric, "_us") && v >= 1000:
		return fmt.Sprintf("%.2f ms", v/1000)
	case strings.Contains(metric, "_us"):
		return fmt.Sprintf("%.1f µs", v)
	case strings.HasSuffix(metric, "_bytes"):
		return fmt.Sprintf("%.0f B", v)
	case strings.HasSuffix(metric, "_mb"):
		return fmt.Sprintf("%.0f MB", v)
	case strings.HasSuffix(metric, "_s"):
		return fmt.Sprintf("%.2f s", v)
	}
	return fmt.Sprintf("%.2f", v)
}

// print writes the tables for a terminal.
func (r *results) print(w io.Writer) error {
	for _, text := range r.description() {
		fmt.Fprintln(w, text)
	}
	tw := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	for _, p := range r.parts() {
		for _, table := range p.tables {
			fmt.Fprintln(tw)
			for _, cells := range table {
				fmt.Fprintln(tw, strings.Join(cells, "\t"))
			}
		}
	}
	return tw.Flush()
}

// description says where and with what the figures were made.
func (r *results) description() []string {
	m := r.Machine
	text := []string{
		fmt.Sprintf("Began %s, took %s; options: %s.", r.Began.UTC().Format("2006-01-02 15:04 MST"), r.Took, r.Options),
		fmt.Sprintf("Machine: %s, %d cores shared with the generator, %.0f GB; %s; %s, append of 4 KiB with fdatasync p50 %s, p99 %s; load before the run %s.",
			m.CPU, m.Cores, m.MemoryGB, m.Kernel, m.FileSystem,
			figure("_us", m.FsyncP50us), figure("_us", m.FsyncP99us), m.Load),
		fmt.Sprintf("Generator built with %s.", m.Go),
	}
	for _, s := range slices.Concat(r.Subjects, r.Peers) {
		text = append(text, fmt.Sprintf("%s: %s.", s.Name, s.Version))
	}
	for _, fault := range r.faults() {
		text = append(text, "FAULT: "+fault)
	}
	return text
}

// markdown writes a part for a document.
func (r *results) markdown(p part) string {
	var b strings.Builder
	for _, text := range r.description() {
		fmt.Fprintf(&b, "- %s\n", strings.ReplaceAll(text, "\n", " "))
	}
	for _, table := range p.tables {
		fmt.Fprintf(&b, "\n| %s |\n|%s\n", strings.Join(table[0], " | "), strings.Repeat(" --- |", len(table[0])))
		for _, cells := range table[1:] {
			fmt.Fprintf(&b, "| %s |\n", strings.Join(cells, " | "))
		}
	}
	return b.String()
}

// intoDocument replaces the generated text between the markers of a section.
func intoDocument(document, name, content string) (string, error) {
	begin, end := "<!-- "+name+": begin -->", "<!-- "+name+": end -->"
	before, rest, found := strings.Cut(document, begin)
	_, after, closed := strings.Cut(rest, end)
	if !found || !closed {
		return "", fmt.Errorf("no %q followed by %q in the document", begin, end)
	}
	return before + begin + "\n" + content + end + after, nil
}

// save keeps the raw results.
func (r *results) save(name string) error {
	text, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(name, append(text, '\n'), 0o644)
}

// loadResults reads what save wrote.
func loadResults(name string) (*results, error) {
	text, err := os.ReadFile(name)
	if err != nil {
		return nil, err
	}
	var r results
	if err := json.Unmarshal(text, &r); err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return &r, nil
}
