package bootstrap

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/atomicfile"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
)

// These markers are in Paths.Own.
const (
	forcedFile  = "forced"     // while it exists, ForceNew is ignored
	requestFile = "force-next" // the next start forces a new cluster, and removes the file
	// recoveryFile holds a Recovery.
	recoveryFile = "recovery.json"
)

// Recovery records the members that forceNew has removed. They may only have been cut off, so the
// member keeps looking for them.
type Recovery struct {
	Former []member.Member `json:"former-members"`
	Seen   time.Time       `json:"seen"` // when they were removed, or were last found to have quorum
	// With the built-in CA, these are the member's peer certificate chain and its trusted CAs at the
	// time of the recovery. The former members accept no certificate from a new CA.
	Certificate [][]byte `json:"certificate,omitempty"`
	CAs         []byte   `json:"cas,omitempty"`
}

// ReadRecovery returns the record of the member's recovery, which is empty if there is none.
func (p Paths) ReadRecovery() (r Recovery, err error) {
	text, err := os.ReadFile(filepath.Join(p.Own, recoveryFile))
	if errors.Is(err, os.ErrNotExist) {
		return r, nil
	}
	if err == nil {
		err = json.Unmarshal(text, &r)
	}
	return r, err
}

// Recovered reports whether the member has a record of a recovery, even a damaged one.
func (m *Member) Recovered() bool {
	_, err := os.Stat(filepath.Join(m.paths.Own, recoveryFile))
	return !errors.Is(err, os.ErrNotExist)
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

// RequestForce makes the next start of the stopped member force a new cluster, whatever its options.
func (p Paths) RequestForce() error {
	dir, err := datadir.Open(p.Member)
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Write(filepath.Join(filepath.Base(p.Own), requestFile), nil)
}

// forceIfAsked forces a new cluster if ForceNew is set or RequestForce was called. A request may be
// left from an interrupted command, so it is dropped if the cluster has recovered since.
func (m *Member) forceIfAsked(ctx context.Context, o *Options) error {
	_, err := os.Stat(filepath.Join(o.Paths().Own, requestFile))
	if errors.Is(err, os.ErrNotExist) {
		if !o.ForceNew {
			return nil
		}
		return m.forceNew(ctx, o, true)
	}
	if err != nil {
		return err
	}
	err = m.forceNew(ctx, o, false)
	if live, ok := errors.AsType[*liveClusterError](err); ok && !o.ForceNew {
		o.Logger.Warn("'kvd cluster recover' is canceled, because the cluster has quorum again",
			"remote-member-name", live.name, "address", live.at)
	} else if err != nil {
		return err
	}
	return o.Paths().removeMarker(requestFile)
}

// resumeRecovery hides the former members again if the member has crashed before their removal reached the
// database. Until the WAL is replayed, their leader could otherwise overwrite what this member has acknowledged.
func (m *Member) resumeRecovery() error {
	r, _ := m.paths.ReadRecovery() // The member warns of a damaged record later.
	if m.Forced() || len(r.Former) == 0 {
		return nil
	}
	hard, _, err := m.Log.InitialState()
	if err != nil {
		return err
	}
	at, err := m.consistentIndex()
	if err != nil {
		return err
	}
	unapplied := map[member.ID]bool{}
	err = eachEntryAfter(m.Log, at.Index, hard.GetCommit(), func(e *raftpb.Entry) error {
		var c raftpb.ConfChange
		if e.GetType() != raftpb.EntryConfChange || proto.Unmarshal(e.GetData(), &c) != nil {
			return nil
		}
		former, isFormer := member.Report{Members: r.Former}.Member(member.ID(c.GetNodeId()))
		if isFormer && c.GetType() == raftpb.ConfChangeRemoveNode && c.GetId() == 0 { // No request has asked for a forced removal.
			unapplied[former.ID] = true
		}
		return nil
	})
	if err != nil || len(unapplied) == 0 {
		return err
	}
	stored, err := readMembers(m.Store)
	if err == nil {
		m.hideOthers(stored, unapplied)
	}
	return err
}

func (p Paths) removeMarker(name string) error {
	if err := os.Remove(filepath.Join(p.Own, name)); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return atomicfile.SyncDir(p.Own)
}

// ForgetForced lets ForceNew take effect again at the next start.
func (p Paths) ForgetForced() error { return p.removeMarker(forcedFile) }

// forceOnce disables ForceNew if the option has already taken effect and has been set on every
// start since. Such an option was left in the configuration. Otherwise a plain restart would remove
// the members that were added since, and lose any writes that they acknowledged without this
// member.
func (o *Options) forceOnce() error {
	mark := filepath.Join(o.Paths().Own, forcedFile)
	_, err := os.Stat(mark)
	switch {
	case errors.Is(err, os.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("check whether force-new-cluster was already applied: %w", err)
	case !o.ForceNew:
		return o.Paths().ForgetForced()
	}
	o.Logger.Warn("force-new-cluster was already applied and is ignored; "+
		"remove it from the configuration, and if quorum is lost again, run 'kvd cluster recover'", "path", mark)
	o.ForceNew = false
	return nil
}

// recordForced creates forcedFile if ForceNew is set.
func (o *Options) recordForced() error {
	if !o.ForceNew {
		return nil
	}
	if err := atomicfile.Write(filepath.Join(o.Paths().Own, forcedFile), nil, atomicfile.Options{}); err != nil {
		return fmt.Errorf("record that force-new-cluster was applied: %w", err)
	}
	return nil
}

// Forced reports whether ForceNew has already been applied and is therefore ignored.
func (p Paths) Forced() bool { return vfs.Exists(filepath.Join(p.Own, forcedFile)) }
