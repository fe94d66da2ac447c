package daemon

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/base/metric"
	"kvd/internal/config"
	"kvd/internal/health"
	"kvd/internal/systemd"
)

const (
	configPoll = time.Second
	// recheckInterval is how often a failed check is repeated, because the repair may not involve the
	// configuration files.
	recheckInterval = 30 * time.Second
	// upgradeReport is an empty file in the unit's runtime directory. If the service fails the check of a
	// new version, the package's scripts replace it with that check's output.
	upgradeReport = "upgrade-check"
)

// configMonitor reports that the process would not start again, until that is repaired. It never acts.
//
// It checks the configuration when its files or the unit's have changed. This process knows only its own version, and the
// unit that it was started with, so the check of the installed unit has the last word. That one starts
// root processes, and runs only if it could add something.
type configMonitor struct {
	in     Inputs
	tls    *tlsSides // loaded before the first call of symptoms
	gauge  *prometheus.GaugeVec
	failed atomic.Pointer[health.Problem] // nil while the check passes

	// Only run uses these fields.
	checked     string // the fingerprint of the files at the last check
	isOutdated  bool   // another version is installed, or the unit has changed
	unitFiles   systemd.UnitEdits
	nextRecheck time.Time
}

func newConfigMonitor(in Inputs, registry prometheus.Registerer) *configMonitor {
	gauge := metric.In(registry).Gauges("kvd_config_check_failed",
		"1 while the installed version rejects the configuration on disk, labeled by the first fault.", "detail")
	gauge.WithLabelValues("")
	return &configMonitor{in: in, tls: new(tlsSides), gauge: gauge, checked: in.Config.Fingerprint()}
}

// run monitors the configuration until ctx ends.
func (m *configMonitor) run(ctx context.Context) {
	if m.in.LoadConfig == nil {
		return
	}
	files := m.checked
	m.unitFiles = systemd.NewUnitEdits()
	for now := range clock.Polls(ctx, configPoll) {
		earlier := files
		files = m.in.Config.Fingerprint()
		if m.in.Notifier.Supervised() && m.unitFiles.WereLoaded() {
			m.isOutdated = true
			m.checked = ""
		}
		isRecheckDue := m.failed.Load() != nil && now.After(m.nextRecheck)
		switch report := takeUpgradeReport(); {
		case report != "":
			m.isOutdated = true
			m.publish(report)
		case files != earlier: // An edit may be in progress.
		case files != m.checked, isRecheckDue:
			faults := m.check(ctx)
			if ctx.Err() == nil && m.in.Config.Fingerprint() == files {
				m.checked = files
				m.publish(faults)
			}
		}
	}
}

// check returns the faults that would keep the process from starting again, or "" if it finds none.
func (m *configMonitor) check(ctx context.Context) (faults string) {
	hasNewAddresses := false // Only the unit's check knows which ports are available.
	c, err := m.in.LoadConfig()
	if err != nil {
		faults = err.Error()
	} else {
		faults = slices.Concat(validate(c, true), validateResources(c)).Error()
		_, changed := config.Changes(m.in.Config, c)
		hasNewAddresses = slices.ContainsFunc(changed, func(option string) bool { return strings.HasPrefix(option, "listen-") })
	}
	hasFailed := m.failed.Load() != nil
	needsUnitCheck := faults != "" || hasFailed || hasNewAddresses || m.isOutdated
	if !needsUnitCheck || !m.in.Notifier.Supervised() {
		return faults
	}
	verdict, err := m.in.UnitVerdict(ctx)
	switch {
	case err == nil:
		return verdict
	case m.isOutdated && hasFailed && faults == "":
		return "it has failed for the installed version, and cannot be repeated: " + err.Error()
	}
	return faults
}

// publish makes the result of a check visible, and logs it if it is new.
func (m *configMonitor) publish(faults string) {
	m.nextRecheck = time.Now().Add(recheckInterval)
	if faults == "" {
		if m.failed.Swap(nil) != nil {
			m.gauge.Reset()
			m.gauge.WithLabelValues("")
			m.in.Logger.Info("the configuration check passes again")
		}
		return
	}
	s := failedCheck(faults)
	if old := m.failed.Swap(&s); old == nil || old.Text != s.Text {
		m.gauge.Reset()
		m.gauge.WithLabelValues(s.Text).Set(1)
		m.in.Logger.Error("the configuration check fails; repair this before the next restart", "error", faults)
	}
}

// failedCheck returns the problem for the output of a failed configuration check. Every client can read a
// problem, so it cites only the first fault, without the values that the fault quotes.
func failedCheck(output string) health.Problem {
	lines := slices.DeleteFunc(strings.Split(output, "\n"), func(line string) bool { return strings.HasPrefix(line, "warning: ") })
	fault, _, _ := strings.Cut(strings.Join(lines, "\n"), "\n")
	fault = strings.TrimPrefix(strings.TrimPrefix(fault, "fault: "), "Error: ")
	possibleSecret := regexp.MustCompile(`"(?:[^"\\]|\\.)*"|\w+://\S*[@?]\S*`)   // a quoted value, or a URL with credentials or parameters
	fault, _, _ = strings.Cut(possibleSecret.ReplaceAllString(fault, "…"), "; ") // The rest is the remedy.
	cause := "the configuration check fails"
	if fault != "" {
		cause += fmt.Sprintf(": %.300s", fault)
	}
	return health.New(health.CheckFailed, "cause", cause)
}

// symptoms returns the symptom of a failed check, if there is one. It is safe for concurrent use.
func (m *configMonitor) symptoms() health.Problems {
	if s := m.failed.Load(); s != nil {
		return health.Problems{*s}
	}
	return m.tls.symptoms()
}

// takeUpgradeReport returns the content of upgradeReport, and empties the file.
func takeUpgradeReport() string {
	dir := systemd.Runtime.Path(os.Getenv)
	if dir == "" {
		return ""
	}
	file, err := os.OpenFile(filepath.Join(dir, upgradeReport), os.O_RDWR, 0)
	if err != nil {
		return ""
	}
	defer file.Close()
	text, err := bounded.ReadAll(file, bounded.FileBytes)
	if err != nil || len(text) == 0 || file.Truncate(0) != nil {
		return ""
	}
	return string(text)
}
