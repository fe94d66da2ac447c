package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/cluster/survey"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
)

// These markers are in Paths.Own.
const (
	forcedFile  = "forced"     // while it exists, ForceNew is ignored
	requestFile = "force-next" // see RequestForce; the next start removes it
)

// RequestLifetime is how long a request of "kvd cluster recover" stays valid. The earlier members may have
// returned and accepted writes since, which a start cannot see if they are down again.
const RequestLifetime = 15 * time.Minute

// RequestForce asks the next start of the stopped member to force a new cluster and to raise its revision, whatever
// its options. ownURLs are other members' peer URLs that are known to lead to this host.
func (p Paths) RequestForce(ownURLs ...string) error {
	dir, err := datadir.Open(p.Member)
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Write(filepath.Join(filepath.Base(p.Own), requestFile), []byte(strings.Join(ownURLs, "\n")))
}

// whileLocked ends a request that is valid only while its file is locked.
const whileLocked = "while-locked"

// RequestForceDuring is like RequestForce, but only for the start that the callback performs. The request is void if that
// fails or this process dies, because a later start cannot see what members that are down have committed meanwhile.
func (p Paths) RequestForceDuring(start func() error, ownURLs ...string) error {
	if err := p.RequestForce(append(slices.Clone(ownURLs), whileLocked)...); err != nil {
		return err
	}
	dir, err := datadir.Open(p.Member)
	if err != nil {
		return err
	}
	defer dir.Close()
	name := filepath.Join(filepath.Base(p.Own), requestFile)
	file, err := dir.Root.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	err = unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if err == nil {
		err = start()
	}
	if err == nil { // A custom unit may count as started before its member has read the request.
		return file.Truncate(int64(len(strings.Join(ownURLs, "\n"))))
	}
	if text, _ := dir.Read(name); strings.HasSuffix(string(text), whileLocked) { // Otherwise the member has accepted it.
		err = errors.Join(err, errors.New("the recovery is canceled, even if the member starts later"), dir.Remove(name))
	}
	return err
}

// readRequest returns the URLs in the request, or errOutdatedRequest if it is void.
func (p Paths) readRequest() (ownURLs []string, _ error) {
	abandoned := fmt.Errorf("%w: the command was interrupted", errOutdatedRequest)
	file, err := os.Open(p.ForceRequest())
	if errors.Is(err, os.ErrNotExist) {
		return nil, abandoned
	}
	if err != nil {
		return nil, err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	if time.Since(info.ModTime()).Abs() > RequestLifetime { // The clock may have been set back.
		return nil, fmt.Errorf("%w: it was confirmed at %s, and expires after %.0f minutes",
			errOutdatedRequest, info.ModTime().UTC().Format(time.RFC3339), RequestLifetime.Minutes())
	}
	isLocked := errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_SH|unix.LOCK_NB), unix.EWOULDBLOCK)
	text, err := bounded.ReadAll(file, bounded.FileBytes)
	urls, needsLock := strings.CutSuffix(string(text), whileLocked)
	if needsLock && !isLocked {
		return nil, abandoned
	}
	return strings.Fields(urls), err
}

// ForceRequest returns the path of the file that RequestForce writes.
func (p Paths) ForceRequest() string { return filepath.Join(p.Own, requestFile) }

// forceIfAsked forces a new cluster if ForceNew is set or RequestForce was called. The operator may have
// abandoned the request, so it is dropped unless it still passes the command's check.
func (m *Member) forceIfAsked(ctx context.Context, o *Options) error {
	_, err := os.Stat(o.Paths().ForceRequest())
	if errors.Is(err, os.ErrNotExist) {
		if !o.ForceNew {
			return nil
		}
		return m.forceNew(ctx, o, true)
	}
	if err != nil {
		return err
	}
	if m.Restored && len(m.Log.Start().ConfState.GetVoters()) == 1 {
		err = m.checkRestoreRequest(ctx, o)
	} else {
		err = m.forceNew(ctx, o, false)
		if errors.Is(err, errOutdatedRequest) {
			o.Logger.Warn("'kvd cluster recover' is canceled; if the cluster does not regain quorum, run it again", "error", err)
			return o.Paths().removeMarker(requestFile)
		}
	}
	if err != nil {
		return err
	}
	if err := m.raiseRevision(ctx, o); err != nil {
		return fmt.Errorf("raise the revision for the recovery: %w", err)
	}
	return o.Paths().removeMarker(requestFile)
}

// checkRestoreRequest fails the first start of a restored member if its request has expired, or if the earlier
// members have regained quorum. Unlike a member that is to be recovered, it has no cluster to return to.
func (m *Member) checkRestoreRequest(ctx context.Context, o *Options) error {
	ownURLs, err := o.Paths().readRequest()
	if errors.Is(err, errOutdatedRequest) {
		return &unconfirmedError{err}
	}
	if err != nil {
		return err
	}
	o.Progress("asking the earlier members whether a restore is still needed")
	r, _ := m.paths.ReadRecovery() // The member warns of a damaged record later.
	self := survey.Observer{URLs: slices.Concat(ownURLs, o.Advertised)}
	listsItself := func(other survey.Member) bool { // The members that the command has removed may not have exited yet.
		_, isListed := other.Report.Member(other.ID)
		return isListed
	}
	if live := survey.Hosts(ctx, o.Peers, self, r.Members()).Where(listsItself).Live(); len(live) > 0 {
		return &unconfirmedError{fmt.Errorf("%s %s", live[0], survey.IsLive)}
	}
	return ctx.Err()
}

// unconfirmedError means that a restored member must not start until the operator has decided again.
type unconfirmedError struct{ reason error }

// Is matches ErrCluster, because a restart would fail again.
func (e *unconfirmedError) Is(kind error) bool { return kind == ErrCluster }

func (e *unconfirmedError) Error() string {
	return fmt.Sprintf(`the restored member was not started, because %v; to confirm the restore, run "kvd cluster recover" again; `+
		`to return this host to a running cluster, run "kvd member rejoin" `+
		`(with the built-in CA, "echo TOKEN | kvd cluster join -")`, e.reason)
}

var errOutdatedRequest = errors.New("the request is outdated")

// checkRequest repeats the check of "kvd cluster recover", and returns errOutdatedRequest if that fails.
func (m *Member) checkRequest(ctx context.Context, o *Options, members member.View, last uint64) error {
	o.Progress("asking the other members whether a recovery is still needed")
	ownURLs, err := o.Paths().readRequest()
	if err != nil {
		return err
	}
	term, err := m.Log.Term(last)
	if err != nil {
		return err
	}
	self := survey.Observer{
		Cluster: m.Cluster, ID: m.ID, Members: members.Members(),
		URLs: slices.Concat(ownURLs, o.Advertised),
	}
	others := survey.Hosts(ctx, o.Peers, self, nil)
	survivor := survey.Survivor{Observer: self, Removed: members.RemovedIDs(), Log: peer.LogEnd{Term: term, Index: last}}
	if objection, by := survivor.Objection(others); objection != "" {
		return fmt.Errorf("%w: %s %s", errOutdatedRequest, by, objection)
	}
	if _, err := o.Paths().readRequest(); err != nil || ctx.Err() != nil { // The survey can take seconds.
		return cmp.Or(ctx.Err(), err)
	}
	// The WAL changes next. After a crash, the next start must complete that even without the command.
	return atomicfile.Write(o.Paths().ForceRequest(), []byte(strings.Join(ownURLs, "\n")), atomicfile.Options{})
}

// resumeRecovery hides the former members again if the member has crashed before their removal reached the
// database. Until the WAL is replayed, their leader could otherwise overwrite what this member has acknowledged.
func (m *Member) resumeRecovery() error {
	r, _ := m.paths.ReadRecovery() // The member warns of a damaged record later.
	if m.Forced() || len(r.Former) == 0 || r.Restored {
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
		former, isFormer := member.Report{Members: r.Members()}.Member(member.ID(c.GetNodeId()))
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
		"remove it from the configuration, and if quorum is lost again, run 'kvd cluster recover'; "+
		"to apply the option again, first start the member once without it, or delete the file at this path", "path", mark)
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
