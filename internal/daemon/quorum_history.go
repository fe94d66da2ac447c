package daemon

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"slices"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
)

const (
	// minQuorumTolerance is the lower limit of quorumHistory.tolerance.
	minQuorumTolerance = 5 * time.Second
	// maxEarlierPeriods limits quorumHistory.earlier.
	maxEarlierPeriods = 1000
	// quorumSaveInterval is how much of a quorumHistory a crash can lose.
	quorumSaveInterval = 5 * time.Second
)

// quorumPeriod is a time in which a member has had quorum without interruption.
type quorumPeriod struct{ first, last time.Time }

// quorumHistory records when this member has had quorum.
type quorumHistory struct {
	// tolerance is the longest gap that is no interruption, such as an election. A restart always is one.
	tolerance time.Duration
	latest    quorumPeriod // zero before this process has had quorum
	earlier   []quorumPeriod
}

// extend records that the member has quorum now.
func (h *quorumHistory) extend(now time.Time) {
	if h.isLost(now) {
		h.earlier = h.periods()
		h.latest.first = now
	}
	h.latest.last = now
}

func (h *quorumHistory) isLost(now time.Time) bool { return now.Sub(h.latest.last) > h.tolerance }

// periods returns a copy of the newest periods, oldest first.
func (h *quorumHistory) periods() []quorumPeriod {
	all := slices.Clone(h.earlier)
	if !h.latest.last.IsZero() {
		all = append(all, h.latest)
	}
	return all[max(len(all)-maxEarlierPeriods, 0):]
}

// recoveryEvidence is what a member knows about the time of a peer's recovery. Either field may be zero.
type recoveryEvidence struct {
	reported time.Time // according to the peer
	after    time.Time // the peer was still connected then
}

// covers reports whether the member is known to have had quorum at the time of a recovery.
func (h *quorumHistory) covers(e recoveryEvidence, now time.Time) bool {
	hasKeptSince := func(t time.Time) bool { return h.latest.first.Before(t) && !h.isLost(now) }
	if !e.reported.After(e.after) { // The peer reports no time, or its clock has been set forward.
		return hasKeptSince(e.after)
	}
	includes := func(p quorumPeriod) bool { return p.first.Before(e.reported) && p.last.After(e.reported) }
	return hasKeptSince(e.reported) || includes(h.latest) || slices.ContainsFunc(h.earlier, includes)
}

// storedPeriods is the format of bootstrap.QuorumPeriodsFile: the first and last Unix time of each period, in milliseconds.
type storedPeriods [][2]int64

// readQuorumPeriods returns no periods if the file does not exist.
func readQuorumPeriods(path string) (all []quorumPeriod, _ error) {
	text, err := bounded.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	var stored storedPeriods
	if err == nil {
		err = json.Unmarshal(text, &stored)
	}
	if err != nil {
		return nil, err
	}
	for _, p := range stored {
		all = append(all, quorumPeriod{time.UnixMilli(p[0]), time.UnixMilli(p[1])})
	}
	return all, nil
}

func writeQuorumPeriods(path string, all []quorumPeriod) error {
	var stored storedPeriods
	for _, p := range all {
		stored = append(stored, [2]int64{p.first.UnixMilli(), p.last.UnixMilli()})
	}
	text, err := json.Marshal(stored)
	if err != nil {
		return err
	}
	return atomicfile.Write(path, text, atomicfile.Options{Mode: 0o600})
}

// keepPeriods stores the periods of quorum until ctx is done, and once more then. It is separate from run, which must
// not wait for the disk.
func (r *removalReports) keepPeriods(ctx context.Context) error {
	var saved []quorumPeriod
	hasFailed := false
	save := func() {
		r.mu.Lock()
		all := r.quorum.periods()
		r.mu.Unlock()
		if slices.Equal(all, saved) || len(r.cluster.replica.View().Members.Members()) < 2 { // A single member gets no removal report.
			return
		}
		err := writeQuorumPeriods(r.periodsFile, all)
		if err == nil {
			saved = all
		} else if !hasFailed {
			r.cluster.logger.Warn("failed to record that this member has quorum, so a mistaken recovery could remove it after a restart",
				"error", err)
		}
		hasFailed = err != nil
	}
	for range clock.Polls(ctx, quorumSaveInterval) {
		save()
	}
	save()
	return nil
}
