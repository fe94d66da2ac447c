package ui

import (
	"context"
	"io"
	"slices"
	"time"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/doctor"
)

// backupTimeout limits a child process that reads the backup.
const backupTimeout = 30 * time.Minute

// backupResponse is the state of one backup, as reported by the leader.
type backupResponse struct {
	Target   string          `json:"target"`
	State    string          `json:"state"`
	Severity doctor.Severity `json:"severity"`
	// A restore accepts both times. Each is zero if it is unknown.
	Newest time.Time `json:"newest,omitzero"`
	Proven time.Time `json:"proven,omitzero"`
}

// backupsOf returns the state of each backup, or nil if that is unknown.
func backupsOf(c *doctor.Cluster) []backupResponse {
	if !c.BackupsKnown() {
		return nil
	}
	all := []backupResponse{}
	for _, b := range c.Backups() {
		severity, state := doctor.DescribeBackup(b, c.At)
		verified := b.Verified
		if !b.Newest.IsZero() && verified.After(b.Newest) { // An idle cluster has been verified since its last upload.
			verified = b.Newest
		}
		all = append(all, backupResponse{browse.EscapeLines(b.Target), browse.EscapeLines(state), severity, b.Newest, verified})
	}
	return all
}

// Backup is this member's backup configuration. Unlike the backup's state, it is available without
// a leader.
type Backup struct {
	Targets []string
	KeyFile string
	Socket  string // path of the local socket, for the commands that the web UI offers; empty if there is none
	// Run runs kvd with the given arguments in a child process and returns its output. The error
	// includes the child's error messages. input may be nil.
	Run func(ctx context.Context, input io.Reader, args ...string) ([]byte, error)
}

// showTargets returns the targets that can be previewed.
func (s *Server) showTargets(_ context.Context, v api.UIUser, _ struct{}) ([]string, error) {
	if !v.Admin() {
		return nil, errNoAdmin
	}
	return append([]string{}, s.d.Backup.Targets...), nil
}

// keyFlags returns the flags that a command needs to decrypt the backup.
func (b Backup) keyFlags() []string {
	if b.KeyFile == "" {
		return nil
	}
	return []string{"--backup-key-file=" + b.KeyFile}
}

// beginBackupJob is like beginJob for a job that reads one of this member's targets. It returns the
// job's context.
func (s *Server) beginBackupJob(ctx context.Context, v api.UIUser, target string) (_ context.Context, done func(), err error) {
	// The backup can be newer than this member's data, and authentication may have been enabled since.
	if !s.d.API.CaughtUp() && !s.d.View().Users.WouldAdmin(v.Name()) {
		return nil, nil, errNotCaughtUp
	}
	release, err := s.beginJob(v)
	if err != nil {
		return nil, nil, err
	}
	if !slices.Contains(s.d.Backup.Targets, target) {
		release()
		return nil, nil, errMalformed
	}
	ctx, cancel := context.WithTimeout(ctx, backupTimeout)
	return ctx, func() { cancel(); release() }, nil
}
