package ui

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"kvd/internal/api"
	"kvd/internal/backup/keyhistory"
	"kvd/internal/base/shell"
	"kvd/internal/client/browse"
)

const maxAuthors = 500 // changes in one response

type authorsRequest struct {
	Target string
	Key    browse.Key
}

// authorsResponse lists when a key was changed and by which user, according to a backup.
type authorsResponse struct {
	Changes []keyhistory.Line `json:"changes"` // newest first, without values
	More    bool              `json:"more"`    // the backup has older changes
	Command string            `json:"command"` // lists all changes
}

func (s *Server) showAuthors(ctx context.Context, v api.UIUser, q authorsRequest) (resp authorsResponse, err error) {
	ctx, done, err := s.beginBackupJob(ctx, v, q.Target)
	if err != nil {
		return resp, err
	}
	defer done()
	keyFlags := s.d.Backup.keyFlags()
	failure := (&userError{
		status:  http.StatusUnprocessableEntity,
		Command: "kvctl history KEY " + shell.Quote(append([]string{"--backup=" + q.Target}, keyFlags...)...),
	}).about(q.Key)
	args := slices.Concat([]string{"backup", "history", "--no-values", fmt.Sprint("--limit=", maxAuthors+1)}, keyFlags)
	output, err := s.d.Backup.Run(ctx, strings.NewReader(string(q.Key)), append(args, "--", q.Target)...)
	if err == nil {
		resp.Changes, err = decodeChanges(output)
	}
	if err != nil {
		failure.Problem = "Reading the backup failed: " + browse.EscapeLines(err.Error())
		return resp, failure
	}
	resp.More = len(resp.Changes) > maxAuthors
	resp.Changes = resp.Changes[:min(len(resp.Changes), maxAuthors)]
	resp.Command = failure.Command
	return resp, nil
}

// decodeChanges returns the lines that "kvd backup history" has printed, newest first and escaped for
// display.
func decodeChanges(output []byte) ([]keyhistory.Line, error) {
	changes := []keyhistory.Line{}
	for encoded := range bytes.Lines(output) {
		var line keyhistory.Line
		if err := json.Unmarshal(encoded, &line); err != nil {
			return nil, err
		}
		line.User = browse.Escape(line.User)
		line.Reason = browse.EscapeLines(line.Reason)
		changes = append(changes, line)
	}
	slices.Reverse(changes)
	return changes, nil
}
