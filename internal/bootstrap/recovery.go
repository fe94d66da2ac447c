package bootstrap

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// These files are in Paths.Own.
const (
	recoveryFile = "recovery.json" // holds a Recovery
	// QuorumPeriodsFile records when the member has had quorum, which decides whether a recovery removes it.
	QuorumPeriodsFile = "quorum-periods.json"
)

// Recovery records the members that a recovery or a restore has removed. They may only have been cut off, so
// the member keeps looking for them.
type Recovery struct {
	Former []FormerMember `json:"former-members"`
	Time   time.Time      `json:"time,omitzero"` // when the last of them was removed; a stored record may lack it
	// Kept is the data with which this member's cluster began, before its revision was raised.
	Kept peer.Extent `json:"kept,omitzero"`
	// Restored is true if the former members belong to another cluster.
	Restored bool `json:"restored,omitempty"`
	// With the built-in CA, these are the member's peer certificate chain and its trusted CAs at the
	// time of the recovery. The former members accept no certificate from a new CA.
	Certificate [][]byte `json:"certificate,omitempty"`
	CAs         []byte   `json:"cas,omitempty"`
}

// FormerMember is a member that a recovery or a restore has removed.
type FormerMember struct {
	member.Member
	// Kept is the part of the member's data that its successor has, or that the operator has given up. If it is
	// zero, Recovery.Kept applies.
	Kept peer.Extent `json:"kept,omitzero"`
	// Newer is the member's data if that exceeds what was kept, and otherwise zero.
	Newer peer.Extent `json:"newer,omitzero"`
}

// Members returns the former members.
func (r Recovery) Members() (all []member.Member) {
	for _, m := range r.Former {
		all = append(all, m.Member)
	}
	return all
}

// ReadRecovery returns the record of the member's recovery, which is empty if there is none.
func (p Paths) ReadRecovery() (r Recovery, err error) {
	text, err := bounded.ReadFile(filepath.Join(p.Own, recoveryFile))
	if errors.Is(err, os.ErrNotExist) {
		return r, nil
	}
	if err == nil {
		err = json.Unmarshal(text, &r)
	}
	return r, err
}

// WriteRecovery stores the record. It is kept when no former member remains, because their cluster may
// have replaced them.
func (p Paths) WriteRecovery(r Recovery) error {
	text, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return atomicfile.Write(filepath.Join(p.Own, recoveryFile), text, atomicfile.Options{Mode: 0o600})
}

// Recovered reports whether the member has left a cluster that has the same ID. A damaged record counts.
func (m *Member) Recovered() bool {
	_, err := os.Stat(filepath.Join(m.paths.Own, recoveryFile))
	r, _ := m.paths.ReadRecovery()
	return !errors.Is(err, os.ErrNotExist) && !r.Restored
}

// recordRestoreTime makes the first start of a restored member the time at which the earlier members were removed.
// They may still have had quorum when its data was restored.
func (m *Member) recordRestoreTime() error {
	r, _ := m.paths.ReadRecovery() // The member warns of a damaged record later.
	if !m.Restored || !r.Restored {
		return nil
	}
	r.Time = time.Now()
	return m.paths.WriteRecovery(r)
}
