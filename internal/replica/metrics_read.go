package replica

import (
	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
)

// Latencies returns the histograms of WAL syncs and of the puts and transactions that this member
// has proposed. Unlike gathering a registry, it reads no other metric.
func (m *Metrics) Latencies() (syncs, writes []*dto.Histogram) {
	for _, op := range [...]operation{opPut, opTxn} {
		if observer := m.requests[op][1].Load(); observer != nil {
			writes = append(writes, valueOf((*observer).(prometheus.Metric)).GetHistogram())
		}
	}
	return []*dto.Histogram{valueOf(m.walSync.(prometheus.Metric)).GetHistogram()}, writes
}

// LeaderChanges returns the number of leader changes that this member has seen.
func (m *Metrics) LeaderChanges() uint64 {
	return uint64(valueOf(m.leaderChanges).GetCounter().GetValue())
}

func valueOf(m prometheus.Metric) *dto.Metric {
	var value dto.Metric
	m.Write(&value) //nolint:errcheck // never fails for counters and histograms
	return &value
}
