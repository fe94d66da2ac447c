package restore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/storage/store"
)

// HashError reports that a backup can be restored, but that its keys differ from the cluster's.
type HashError struct {
	At       backup.PointInTime
	Got, Had backup.KeysHash
}

func (e *HashError) Error() string {
	return fmt.Sprintf("the backup differs from the cluster: with --at %s its keys have the hash %d (revision %d, compacted at %d), "+
		"but the cluster reported %d (revision %d, compacted at %d)",
		e.At, e.Got.Hash, e.Got.Revision, e.Got.Compacted, e.Had.Hash, e.Had.Revision, e.Had.Compacted)
}

// Verified is the result of a verification.
type Verified struct {
	Rebuilt
	backup.KeysHash
	Time time.Time // when the hash was taken
	Rest int       // number of later segments that were read
}

// Verify restores the newest point in time for which the cluster has uploaded a hash, and compares
// the hashes. It also reads the segments after that point. A damaged object is an error even if
// other objects have the same entries, because redundant objects are eventually removed.
//
// Verify builds the database in dir, which the caller must clean up.
func Verify(ctx context.Context, h *backup.History, dir string, progress Progress) (v Verified, err error) {
	hashObject, want, err := h.NewestHash(ctx)
	if err != nil {
		return v, err
	}
	v.Time = hashObject.Time
	plan, err := NewPlan(ctx, h, backup.PointInTime{Generation: hashObject.Generation, Index: hashObject.Last})
	if err != nil {
		return v, err
	}
	path := filepath.Join(dir, "db")
	v.Rebuilt, err = plan.Rebuild(ctx, path, progress)
	if err != nil {
		return v, err
	}
	v.KeysHash, err = hashOfFile(path)
	if err != nil {
		return v, fmt.Errorf("hash the restored database: %w", err)
	}
	if v.KeysHash != want {
		return v, &HashError{v.At, v.KeysHash, want}
	}
	v.Rest, err = readRest(ctx, h, hashObject)
	if err != nil {
		return v, err
	}
	var redundant []error
	for _, damage := range h.Damaged {
		redundant = append(redundant, fmt.Errorf("%w; other objects have the same entries, so remove this one", damage))
	}
	return v, errors.Join(redundant...)
}

// readRest reads the segments after the newest snapshot. It skips those that the test restore has
// already covered, which end no later than the given object. It returns the number of segments
// read.
func readRest(ctx context.Context, h *backup.History, applied backup.Object) (n int, err error) {
	var newest backup.PointInTime // name the generation, so that an overlap is not an error: both generations are intact
	for _, g := range h.Generations {
		if len(g.Snapshots) > 0 {
			newest.Generation = g.Name
			break
		}
	}
	p, err := NewPlan(ctx, h, newest)
	if err != nil {
		return 0, err
	}
	reader, err := backup.NewSegmentReader(h.Archive)
	if err != nil {
		return 0, err
	}
	defer reader.Close()
	before := p.Snapshot
	for i := 0; i < len(p.Segments); i++ {
		if object := p.Segments[i]; object.Generation != applied.Generation || object.Last > applied.Last {
			if _, _, err := reader.Read(ctx, object); err != nil {
				if err := p.replaceSegment(ctx, err, before, i); err != nil {
					return n, err
				}
				i--
				continue
			}
			n++
		}
		before = p.Segments[i]
	}
	return n, nil
}

func hashOfFile(path string) (hash backup.KeysHash, err error) {
	defer store.Catch(&err)
	r, err := openReplay(path, store.Options{NoSync: true}, backup.StateOptions{MinLeaseTTL: 1})
	if err != nil {
		return hash, err
	}
	defer func() { err = errors.Join(err, r.close()) }()
	hash.Hash, hash.Compacted, hash.Revision, err = r.machine.View().Keys.HashKV(0)
	return hash, err
}

// IsBroken reports whether an error of Open or Verify shows that the backup cannot be restored.
// It is false if the error says nothing about the backup: the target could not be read, this host ran out of
// a resource, or the verification was canceled.
//
// An error of no known kind counts as broken. Such an error arises while replaying objects that
// were read successfully, so a restore would fail in the same way.
func IsBroken(err error) bool {
	switch {
	case err == nil:
		return false
	case hasType[*backup.DamagedError](err), hasType[*HashError](err), hasType[*backup.GapError](err):
		return true // even if it is joined with another error
	case errors.Is(err, target.ErrNotFound), errors.Is(err, target.ErrArchived):
		return true // the target responded that an object is not available
	case hasType[*backup.AccessError](err), errors.Is(err, target.ErrUnavailable), errors.Is(err, backup.ErrNoHash):
		return false
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return false
	}
	return !isHostError(err)
}

// isHostError reports whether this host's disk or kernel caused an error.
func isHostError(err error) bool {
	if hasType[*NoSpaceError](err) || hasType[syscall.Errno](err) {
		return true
	}
	// When bbolt cannot grow or map its file, it keeps only the text of the cause.
	causes := []syscall.Errno{syscall.ENOSPC, syscall.EDQUOT, syscall.EFBIG, syscall.ENOMEM, syscall.EIO, syscall.EROFS}
	return slices.ContainsFunc(causes, func(cause syscall.Errno) bool {
		return strings.Contains(err.Error(), ": "+cause.Error())
	})
}

func hasType[E error](err error) bool { return errors.As(err, new(E)) }

// Throttle keeps this process from slowing down a member on the same host. It limits the process to
// one CPU and lowers its priority. A service may not be allowed to change its priority, so the
// returned Progress also sleeps for three times the CPU time used since its last call.
func Throttle(progress Progress) Progress {
	runtime.GOMAXPROCS(1)
	debug.SetGCPercent(50)
	threads, _ := os.ReadDir("/proc/self/task") // priorities are per thread, and new threads inherit them
	for _, one := range threads {
		if id, err := strconv.Atoi(one.Name()); err == nil {
			_ = syscall.Setpriority(syscall.PRIO_PROCESS, id, 19)
		}
	}
	// make the OOM killer choose this process before the member
	_ = os.WriteFile("/proc/self/oom_score_adj", []byte("1000"), 0)
	since := processorTime()
	return func(what string, done, total int64) {
		if progress != nil {
			progress(what, done, total)
		}
		if worked := processorTime() - since; worked > 5*time.Millisecond {
			since += worked // CPU time used during this sleep counts toward the next sleep
			time.Sleep(3 * min(worked, time.Second))
		}
	}
}

// processorTime returns the CPU time that all threads of this process have used.
func processorTime() time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		panic(err) // fails only for invalid arguments
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
