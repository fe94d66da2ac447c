package daemon

import (
	"context"
	"log/slog"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/metric"
	"kvd/internal/doctor/notice"
	"kvd/internal/systemd"
)

// newNotices returns the board on which the self-healing mechanisms report, and connects it to the
// log and the metrics. The log and the metrics are available even before the member is open.
func newNotices(logger *slog.Logger, registry prometheus.Registerer) *notice.Board {
	actions := metric.In(registry).Counters("kvd_self_healing_actions_total",
		"Automatic actions that this member has taken, by mechanism.", "mechanism")
	board := notice.NewBoard(func(n notice.Notice) {
		level := slog.LevelWarn
		switch n.State {
		case notice.Acted:
			actions.WithLabelValues(string(n.Mechanism)).Inc()
		case notice.Blocked:
			level = slog.LevelError
		case notice.Waiting:
		}
		logger.LogAttrs(context.Background(), level, n.String(), systemd.Message(systemd.MessageSelfHealing),
			slog.String("mechanism", string(n.Mechanism)), slog.String("state", string(n.State)))
	})
	for _, m := range notice.Mechanisms() {
		actions.WithLabelValues(string(m))
	}
	desc := prometheus.NewDesc("kvd_self_healing",
		"Whether a self-healing mechanism is blocked, is waiting, or has acted within the last hour (1) or not (0).",
		[]string{"mechanism", "state"}, nil)
	registry.MustRegister(noticeCollector{board, desc})
	return board
}

// noticeCollector exports the notices on a board.
type noticeCollector struct {
	board *notice.Board
	desc  *prometheus.Desc
}

// Describe implements prometheus.Collector.
func (c noticeCollector) Describe(to chan<- *prometheus.Desc) { to <- c.desc }

// Collect implements prometheus.Collector.
func (c noticeCollector) Collect(to chan<- prometheus.Metric) {
	current := c.board.Current()
	for _, m := range notice.Mechanisms() {
		for _, state := range notice.States() {
			posted := slices.ContainsFunc(current, func(n notice.Notice) bool { return n.Mechanism == m && n.State == state })
			to <- prometheus.MustNewConstMetric(c.desc, prometheus.GaugeValue, boolToFloat(posted), string(m), string(state))
		}
	}
}

// withNotice adds the most severe notice to a status line.
func withNotice(line string, notices []notice.Notice) string {
	if len(notices) == 0 {
		return line
	}
	return line + "; " + notices[0].String()
}
