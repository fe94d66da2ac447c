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
	"strings"
	"time"

	"kvd/internal/api"
	"kvd/internal/base/parallel"
	"kvd/internal/base/shell"
	"kvd/internal/client/browse"
)

const previewPrefixes = 200 // maximum number of prefixes shown

type previewRequest struct {
	Target string
	At     string // the value for "kvd restore --at"; empty for the latest point
	Prefix browse.Key
}

// previewResponse is the output of "kvd restore --preview", plus the commands that restore that
// point in time.
type previewResponse struct {
	Oldest   time.Time       `json:"oldest"`
	Newest   time.Time       `json:"newest"`
	Moment   string          `json:"moment"`
	Revision int64           `json:"revision"`
	Total    prefixSummary   `json:"total"`
	Prefixes []prefixSummary `json:"prefixes"` // prefixes with differences come first
	Omitted  int             `json:"omitted"`  // number of prefixes not listed
	// Differences is a putback.Differences, whose lists are bounded and whose keys are escaped. It is
	// absent if the keys were not compared with the current ones, which requires a leader.
	Differences json.RawMessage `json:"differences,omitempty"`

	PutBack string `json:"putBack"`
	Restore string `json:"restore,omitempty"` // absent with a prefix, because a new cluster gets all keys
	Diff    string `json:"diff"`              // lists all differences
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

var errNULInPrefix = &userError{
	status: http.StatusUnprocessableEntity, Problem: `A command cannot take a prefix that contains \x00. Enter a shorter prefix.`,
}

func (s *Server) showPreview(ctx context.Context, v api.UIUser, q previewRequest) (resp previewResponse, err error) {
	ctx, done, err := s.beginBackupJob(ctx, v, q.Target)
	if err != nil {
		return resp, err
	}
	defer done()
	prefix := string(q.Prefix)
	if strings.Contains(prefix, "\x00") {
		return resp, errNULInPrefix
	}
	restore := append([]string{"restore", q.Target}, s.d.Backup.keyFlags()...)
	args := slices.Concat(restore, []string{"--preview", "--write-out=json", "--prefix=" + prefix})
	if q.At != "" {
		args = append(args, "--at="+q.At)
	}
	output, err := s.preview(ctx, v, args)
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
	at := "--at=" + resp.Moment
	endpoint := "URL"
	if s.d.Backup.Socket != "" {
		endpoint = "unix://" + s.d.Backup.Socket
	}
	resp.PutBack = "kvd " + shell.Quote(append(restore, at, "--prefix", prefix, "--into="+endpoint)...)
	if prefix == "" {
		resp.Restore = "kvd " + shell.Quote(append(restore, at, "--data-dir=DIRECTORY")...)
	}
	diff := append([]string{"diff", "prefix:" + prefix, "--backup=" + q.Target}, s.d.Backup.keyFlags()...)
	resp.Diff = "kvctl " + shell.Quote(append(diff, at, "--endpoints="+endpoint)...)
	return resp, nil
}

// preview runs the preview in a child process. The child reads the current keys as the UI user,
// through a socket in a directory that only the member's Unix user can access.
func (s *Server) preview(ctx context.Context, v api.UIUser, args []string) (_ []byte, err error) {
	if self, _ := s.d.View().Members.Member(s.d.ID); self.Learner || !s.d.HasLeader() {
		return s.d.Backup.Run(ctx, nil, args...)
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
	stop := parallel.Start(ctx, func(ctx context.Context) { _ = v.Serve(ctx, l) }) // The child process reports a connection error.
	defer stop()
	return s.d.Backup.Run(ctx, nil, append(args, "--endpoints=unix://"+socket)...)
}
