package daemon

import (
	"context"
	"log/slog"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/notice"
	"kvd/internal/systemd"
)

// newNotices returns the board on which the self-healing mechanisms report, and connects it to the
// log and the metrics. These work before the member is open.
func newNotices(logger *slog.Logger, registry prometheus.Registerer) *notice.Board {
	actions := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "kvd_self_healing_actions_total", Help: "Automatic actions that this member has taken, by mechanism.",
	}, []string{"mechanism"})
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
	registry.MustRegister(actions)
	for _, m := range notice.Mechanisms() {
		actions.WithLabelValues(string(m))
		for _, state := range notice.States() {
			registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
				Name:        "kvd_self_healing",
				Help:        "Whether a self-healing mechanism is blocked, is waiting, or has acted within the last hour (1) or not (0).",
				ConstLabels: prometheus.Labels{"mechanism": string(m), "state": string(state)},
			}, func() float64 {
				return boolToFloat(slices.ContainsFunc(board.Current(), func(n notice.Notice) bool { return n.Mechanism == m && n.State == state }))
			}))
		}
	}
	return board
}

// withNotice adds the most severe notice to a status line.
func withNotice(line string, notices []notice.Notice) string {
	if len(notices) == 0 {
		return line
	}
	return line + "; " + notices[0].String()
}
