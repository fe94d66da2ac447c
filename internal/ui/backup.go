package ui

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"kvd/internal/api"
	"kvd/internal/base/shell"
	"kvd/internal/client/browse"
	"kvd/internal/doctor"
)

const (
	previewTimeout  = 30 * time.Minute
	previewPrefixes = 200 // maximum number of prefixes shown
)

// backupResponse is the state of one backup, as reported by the leader.
type backupResponse struct {
	Target   string          `json:"target"`
	State    string          `json:"state"`
	Severity doctor.Severity `json:"severity"`
	Last     time.Time       `json:"last,omitzero"`
	Proven   time.Time       `json:"proven,omitzero"`
}

func backupsOf(c *doctor.Cluster) []backupResponse {
	all := []backupResponse{}
	for _, b := range c.Backups() {
		severity, state := b.Describe(c.At)
		all = append(all, backupResponse{browse.EscapeLines(b.Target), browse.EscapeLines(state), severity, b.Last, b.Verified})
	}
	return all
}

// Backup is this member's backup configuration. Unlike the backup's state, it is available without
// a leader.
type Backup struct {
	Targets []string
	KeyFile string
	// Run runs kvd with the given arguments in a child process and returns its output. The error
	// includes the child's error messages.
	Run func(ctx context.Context, args ...string) ([]byte, error)
}

// showTargets returns the targets that can be previewed.
func (s *Server) showTargets(_ context.Context, v api.UIUser, _ struct{}) ([]string, error) {
	if !v.Admin() {
		return nil, errNoAdmin
	}
	return append([]string{}, s.d.Backup.Targets...), nil
}

type previewRequest struct {
	Target string
	At     string // the value for "kvd restore --at"; empty for the latest point
}

// previewResponse is the output of "kvd restore --preview", plus the commands that restore that
// point in time.
type previewResponse struct {
	Oldest   time.Time       `json:"oldest"`
	Newest   time.Time       `json:"newest"`
	Moment   string          `json:"moment"`
	Revision int64           `json:"revision"`
	Compared bool            `json:"compared"` // compared with the current keys, which requires a leader
	Total    prefixSummary   `json:"total"`
	Prefixes []prefixSummary `json:"prefixes"` // prefixes with differences come first
	Omitted  int             `json:"omitted"`  // number of prefixes not listed
	Restore  string          `json:"restore"`
	PutBack  string          `json:"putBack"`
}

type prefixSummary struct {
	Prefix  string `json:"prefix"`
	Keys    int64  `json:"keys"`
	Size    int64  `json:"size"`
	Added   int64  `json:"added"`
	Changed int64  `json:"changed"`
	Gone    int64  `json:"gone"`
}

func (s prefixSummary) differences() int64 { return s.Added + s.Changed + s.Gone }

func (s *Server) showPreview(ctx context.Context, v api.UIUser, q previewRequest) (resp previewResponse, err error) {
	// The backup can be newer than this member's data, and authentication may have been enabled since.
	if !s.d.API.CaughtUp() && !s.d.View().Users.WouldAdmin(v.Name()) {
		return resp, errNotCaughtUp
	}
	done, err := s.beginJob(v)
	if err != nil {
		return resp, err
	}
	defer done()
	if !slices.Contains(s.d.Backup.Targets, q.Target) {
		return resp, errMalformed
	}
	restore := []string{"restore", q.Target}
	if file := s.d.Backup.KeyFile; file != "" {
		restore = append(restore, "--backup-key-file="+file)
	}
	ctx, cancel := context.WithTimeout(ctx, previewTimeout)
	defer cancel()
	output, err := s.preview(ctx, v, append(restore, "--preview", "--write-out=json", "--at="+q.At))
	if err == nil {
		err = json.Unmarshal(output, &resp)
	}
	if err != nil {
		return resp, &userError{
			status:  http.StatusUnprocessableEntity,
			Problem: "Preview failed: " + browse.EscapeLines(err.Error()),
			Command: "kvd " + shell.Quote(append(restore, "--preview")...),
		}
	}
	slices.SortStableFunc(resp.Prefixes, func(x, y prefixSummary) int {
		return int(min(y.differences(), 1) - min(x.differences(), 1))
	})
	resp.Omitted = max(len(resp.Prefixes)-previewPrefixes, 0)
	resp.Prefixes = resp.Prefixes[:len(resp.Prefixes)-resp.Omitted]
	for i, summary := range resp.Prefixes {
		resp.Prefixes[i].Prefix = browse.Escape(summary.Prefix)
	}
	command := "kvd " + shell.Quote(append(restore, "--at="+resp.Moment)...)
	resp.Restore = command + " --data-dir=DIRECTORY"
	resp.PutBack = command + " --prefix=PREFIX --into=URL"
	return resp, nil
}

// preview runs the preview in a child process. The child reads the current keys as the UI user,
// through a socket in a directory that only the member's Unix user can access.
func (s *Server) preview(ctx context.Context, v api.UIUser, args []string) (_ []byte, err error) {
	if self, _ := s.d.View().Members.Member(s.d.ID); self.Learner || !s.d.HasLeader() {
		return s.d.Backup.Run(ctx, args...)
	}
	dir, err := os.MkdirTemp("", "kvd-preview-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	socket := filepath.Join(dir, "socket")
	l, err := new(net.ListenConfig).Listen(ctx, "unix", socket)
	if err != nil {
		return nil, err
	}
	var serving sync.WaitGroup
	defer serving.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	serving.Go(func() { v.Serve(ctx, l) }) //nolint:errcheck // the child process reports the connection error
	return s.d.Backup.Run(ctx, append(args, "--endpoints=unix://"+socket)...)
}
