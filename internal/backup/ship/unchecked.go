package ship

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/storage/wal"
)

// uncheckedFile exists while a member that has bootstrapped does not know whether a target holds the backup of an
// earlier cluster with the same ID. It lists the targets that have been checked since, one per line.
const uncheckedFile = "backup-unchecked"

// MarkUnchecked durably records that a member bootstraps without having seen that its targets are empty. dir is the
// member's Options.Dir.
func MarkUnchecked(dir string) error { return writeUnchecked(filepath.Join(dir, uncheckedFile), nil) }

func writeUnchecked(path string, checked []string) error {
	return atomicfile.Write(path, []byte(strings.Join(checked, "\n")), atomicfile.Options{})
}

// uncheckedTargets is the state of uncheckedFile. It is safe for concurrent use.
type uncheckedTargets struct {
	path string

	mu      sync.Mutex
	checked []string
	pending []string // the configured targets that are not in checked
}

func loadUnchecked(dir string, urls []string) (*uncheckedTargets, error) {
	u := &uncheckedTargets{path: filepath.Join(dir, uncheckedFile)}
	if dir == "" {
		return u, nil
	}
	text, err := bounded.ReadFile(u.path)
	if errors.Is(err, os.ErrNotExist) {
		return u, nil
	}
	u.checked = strings.FieldsFunc(string(text), func(r rune) bool { return r == '\n' })
	for _, url := range urls {
		if name := target.DisplayURL(url); !slices.Contains(u.checked, name) {
			u.pending = append(u.pending, name)
		}
	}
	return u, err
}

func (u *uncheckedTargets) has(name string) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return slices.Contains(u.pending, name)
}

// remove durably records that a target has been checked.
func (u *uncheckedTargets) remove(name string) (err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	checked := append(slices.Clone(u.checked), name)
	pending := slices.DeleteFunc(slices.Clone(u.pending), func(other string) bool { return other == name })
	if len(pending) > 0 {
		err = writeUnchecked(u.path, checked)
	} else if err = os.Remove(u.path); err == nil || errors.Is(err, os.ErrNotExist) {
		err = atomicfile.SyncDir(filepath.Dir(u.path))
	}
	if err != nil {
		return fmt.Errorf("record that the backup target was checked: %w", err)
	}
	u.checked, u.pending = checked, pending
	return nil
}

// checkOrigin makes up for the check that the member's first start could not make. It returns an error while the target
// holds a backup that this member's log does not continue. Once it has succeeded, it always does.
func (s *stream) checkOrigin(ctx context.Context) error {
	if !s.unchecked.has(s.name) {
		return nil
	}
	exists, err := backup.HasSnapshot(ctx, s.archive)
	if err == nil && exists {
		err = s.checkContinues(ctx)
	}
	if err != nil {
		return err
	}
	return s.unchecked.remove(s.name)
}

// checkOriginAsFollower calls checkOrigin with backoff. A follower must not wait until it leads, because by then its
// WAL may lack the end of the backup, or a recovery may have made it the leader without that entry.
func (s *stream) checkOriginAsFollower(ctx context.Context) {
	if time.Now().Before(s.nextOriginCheck) {
		return
	}
	if err := s.checkOrigin(ctx); err != nil {
		s.log.Debug("cannot confirm yet that the backup is this cluster's", "error", err)
		s.originPause = min(s.originPause+s.options.TimestampInterval, maxBackoff)
		s.nextOriginCheck = time.Now().Add(s.originPause)
	}
}

// checkContinues returns an error unless this member has applied the last entry of the backup.
func (s *stream) checkContinues(ctx context.Context) error {
	h, err := backup.PeekNewest(ctx, s.archive, s.archive.Keys)
	if err != nil {
		return err
	}
	view := s.member.Replica.View()
	// The term alone proves nothing, because every new cluster begins with the same terms.
	if end, ok := backup.ParseName(h.Name); ok && h.Digest != "" && end.Last <= view.Applied && end.Revision <= view.Keys.Revision() {
		tail, _, err := s.tailAfter(end, h, view)
		if err == nil {
			return tail.Close()
		}
		if !errors.Is(err, errDiverged) && !errors.Is(err, wal.ErrMissing) {
			return err
		}
	}
	return foreignTargetError{fmt.Errorf("%s holds a backup that this cluster has not written, "+
		"because this member started without data and could not check the target then; "+
		"if the data was lost, stop all members and run \"kvd cluster recover --from\" with that target; "+
		"to keep this cluster, move the old backup away, "+
		"or set backup to another location, such as %s, and restart the members one at a time",
		s.name, target.SiblingURL(s.url))}
}
