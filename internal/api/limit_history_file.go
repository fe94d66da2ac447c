package api

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
)

// The ledgers are saved whenever the roles have written 1/unsavedFraction of a quota, so a crash
// forgets about that much, and a member with few writes rarely touches the file.
const unsavedFraction = 100

// savedBatch is a writeBatch in the file, which is a JSON object with a list of them for each role.
type savedBatch struct {
	Revision      int64 `json:"revision"`
	DatabaseBytes int64 `json:"database_bytes"`
	IndexBytes    int64 `json:"index_bytes"`
}

// load reads the ledgers from a file, if it exists, and selects it for saving. It must be called
// before any other method.
func (h *historyLimits) load(c *core, file string) error {
	h.file = file
	h.saveDue = make(chan struct{}, 1)
	text, err := bounded.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	var saved map[string][]savedBatch
	if err := json.Unmarshal(text, &saved); err != nil {
		return err
	}
	// If the database was replaced by an older one, no compaction might reach the saved revisions.
	newest := c.member.View().Keys.Revision()
	h.byRole = map[string]*writeLedger{}
	for role, batches := range saved {
		ledger := &writeLedger{}
		for _, b := range batches {
			size := footprint{databaseQuota: b.DatabaseBytes, indexQuota: b.IndexBytes}
			ledger.batches = append(ledger.batches, writeBatch{min(b.Revision, newest), size})
			ledger.total.add(size, 1)
		}
		h.byRole[role] = ledger
	}
	return nil
}

// noteUnsavedLocked requests a save if enough writes have been recorded since the last one.
func (h *historyLimits) noteUnsavedLocked(written, quotas footprint) {
	h.isDirty = true
	h.unsaved.add(written, 1)
	for q, quota := range quotas {
		if quota > 0 && h.unsaved[q] > quota/unsavedFraction {
			select {
			case h.saveDue <- struct{}{}:
			default:
			}
		}
	}
}

// save writes the ledgers to the file, if they have changed.
func (h *historyLimits) save() error {
	saved, isDirty := h.takeUnsaved()
	if !isDirty {
		return nil
	}
	text, err := json.Marshal(saved)
	if err == nil {
		err = atomicfile.Write(h.file, text, atomicfile.Options{})
	}
	if err != nil {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.isDirty = true
	}
	return err
}

// takeUnsaved returns a copy of the ledgers, and marks them as saved.
func (h *historyLimits) takeUnsaved() (saved map[string][]savedBatch, isDirty bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	saved = map[string][]savedBatch{}
	for role, ledger := range h.byRole {
		for _, b := range ledger.batches {
			saved[role] = append(saved[role], savedBatch{b.revision, b.size[databaseQuota], b.size[indexQuota]})
		}
	}
	isDirty = h.isDirty
	h.isDirty = false
	h.unsaved = footprint{}
	return saved, isDirty
}

// SaveRoleHistory keeps Dependencies.RoleHistoryFile current until ctx is canceled. Cancel ctx after
// Run has returned, so that the file includes the last writes.
func (s *Server) SaveRoleHistory(ctx context.Context) error {
	history := &s.commands.history
	for isLast := false; !isLast; {
		select {
		case <-history.saveDue:
		case <-ctx.Done():
			isLast = true
		}
		if err := history.save(); err != nil {
			s.logger.Warn("failed to save the history usage of roles; after a restart, a limited role may use more of the quota",
				"error", err)
		}
	}
	return nil
}
