package main

import (
	"io"
	"slices"
	"strings"
	"testing"
)

func TestEachPeerIsComparedWithItsOwnGoal(t *testing.T) {
	r := &results{}
	for subject, rate := range map[string]float64{kvdName: 300, zookeeperName: 100, natsName: 200} {
		r.Measurements = append(r.Measurements, measurement{Workload: peerPut3, Subject: subject, Round: 1, Metrics: metrics{opsPerSecond: rate}})
	}
	want := [][]string{
		{zookeeperName, "100/s", "300/s", "3.00", "3.00 – 3.00", "–", "–"},
		{natsName, "200/s", "300/s", "1.50", "1.50 – 1.50", "≥ 2.00", "NO"},
	}
	if got := r.peerTable()[1:]; !slices.EqualFunc(got, want, func(row, end []string) bool { return slices.Equal(row[2:], end) }) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
}

func TestPeerWorkloadsNeedAPeer(t *testing.T) {
	if _, err := parseOptions([]string{"-kvd=kvd", "-only", peerPut}, io.Discard); err == nil || !strings.Contains(err.Error(), "-zookeeper or -nats") {
		t.Errorf("got %v", err)
	}
}
