package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/backup/keyhistory"
	"kvd/internal/base/prose"
	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
)

// runHistoryFromBackup prints the changes of a key that a backup has, with their times and users.
func runHistoryFromBackup(p *program, cmd *cobra.Command, from *backupOptions, key string, diff bool) error {
	if _, err := p.prepareForData(cmd, lineView{}); err != nil {
		return err
	}
	return p.runBackupReader("history", from, strings.NewReader(key), func(_ context.Context, output io.Reader) error {
		var previous, previousKept []byte // previousKept skips the discarded versions
		found := false
		for lines := json.NewDecoder(output); ; {
			var line keyhistory.Line
			switch err := lines.Decode(&line); {
			case errors.Is(err, io.EOF) && found:
				return nil
			case errors.Is(err, io.EOF):
				return errors.New("the backup has no version of the key")
			case err != nil:
				return err
			}
			if line.Status != keyhistory.Discarded {
				previous = previousKept
			}
			a := gapView(line)
			if line.Change != keyhistory.Gap {
				found = true
				a = pastVersionView(key, line)
				if diff {
					a.text += keys.DiffValues(previous, line.Value)
				}
				previous = line.Value
			}
			if line.Status != keyhistory.Discarded {
				previousKept = previous
			}
			if err := p.print(a); err != nil {
				return err
			}
		}
	})
}

func gapView(gap keyhistory.Line) lineView {
	text := "gap: changes " + describeTime(gap) + " may be missing"
	if gap.Absent {
		text += "; the key did not exist afterward"
	}
	if gap.Reason != "" {
		text += " (" + browse.Escape(gap.Reason) + ")"
	}
	return lineView{text + "\n", gap}
}

// pastVersionView is like versionView, and adds what only a backup knows.
func pastVersionView(key string, line keyhistory.Line) lineView {
	kv := &mvccpb.KeyValue{
		Key: []byte(key), Value: line.Value, Lease: line.Lease,
		ModRevision: line.Revision, CreateRevision: line.Created, Version: line.Version,
	}
	version := browse.VersionOf(kv)
	text := fmt.Sprintf("revision %-8d %s  %s  %s", line.Revision, line.Change, describeTime(line), describeAuthor(line, version.Lease))
	switch line.Status {
	case keyhistory.Discarded:
		text = "[discarded by a recovery or restore] " + text
	case keyhistory.Unconfirmed:
		text = "[possibly discarded] " + text
	}
	if line.Change != keyhistory.Deleted {
		text += fmt.Sprintf("  %s  %s", prose.Bytes(int64(version.Size)), preview(line.Value))
	}
	return lineView{text + "\n", struct {
		browse.Version
		Change      string    `json:"change"`
		Value       []byte    `json:"value_base64"`
		Status      string    `json:"status,omitempty"`
		Time        time.Time `json:"time"`
		Since       time.Time `json:"since,omitzero"`
		Bound       bool      `json:"time_is_bound,omitempty"`
		User        string    `json:"user,omitempty"`
		UserUnknown string    `json:"user_unknown,omitempty"`
		Cause       string    `json:"cause,omitempty"`
	}{version, line.Change, line.Value, line.Status, line.Time, line.Since, line.Bound, line.User, line.UserUnknown, line.Cause}}
}

// describeTime shows times in full, because --at then selects a state that has the change.
func describeTime(line keyhistory.Line) string {
	const layout = "2006-01-02T15:04:05.000Z07:00"
	switch until := line.Time.UTC().Format(layout); {
	case !line.Bound:
		return until
	case line.Since.IsZero():
		return "before " + until
	default:
		return "between " + line.Since.UTC().Format(layout) + " and " + until
	}
}

// describeAuthor quotes a user's name, so that the name cannot pass for other text.
func describeAuthor(line keyhistory.Line, lease string) string {
	switch {
	case line.Cause == keyhistory.CauseLeaseEnded:
		return "lease " + lease + " expired or was revoked"
	case line.Cause == keyhistory.CauseLeaseRevoked:
		return fmt.Sprintf("lease %s revoked by %q", lease, line.User)
	case line.User != "":
		return fmt.Sprintf("by %q", line.User)
	case line.UserUnknown == keyhistory.AuthDisabled:
		return "by an unknown user (authentication was disabled)"
	}
	reason := "only a snapshot has this change"
	if line.UserUnknown == keyhistory.Recorded {
		reason = "recorded by kvd backup run"
	}
	if line.Cause == keyhistory.CauseUnknown {
		return "cause and user unknown (" + reason + ")"
	}
	return "by an unknown user (" + reason + ")"
}
