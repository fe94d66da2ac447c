package bootstrap

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"kvd/internal/atomicfile"
	"kvd/internal/datadir"
	"kvd/internal/member"
)

// RejoinFile lies in the data directory, beside member/, which it outlives.
const RejoinFile = "kvd-rejoin.json"

// Rejoin says how the next start comes to a member where there is none: it
// joins a cluster that knows it already, whatever the options say of a first
// start. It stays until the member has a vote.
type Rejoin struct {
	Member  member.ID // as which the cluster knows it
	Name    string
	Cluster []Seed // the cluster's members, this one included
	Promote bool   // it was added as a learner, and is to get a vote
	// Command is what has left this, to be run again if it is of no use; "": kvd member rejoin.
	Command string
}

func (r *Rejoin) command() string { return cmp.Or(r.Command, "kvd member rejoin") }

// rejoinRow is how a Rejoin is written.
type rejoinRow struct {
	Note    string `json:"note"`
	Member  string `json:"member"` // hex
	Name    string `json:"name"`
	Cluster []Seed `json:"cluster"`
	Promote bool   `json:"promote"`
	Command string `json:"command,omitempty"`
}

const rejoinNote = "Written by '%s'. The next start joins this cluster; kvd removes the file when it has a vote there."

// identify finds out who this member is to be: the rejoin file, if there is
// one, overrules the options.
func (c candidate) identify(ctx context.Context) (*identity, error) {
	r, err := ReadRejoin(c.o.DataDir)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return c.find(ctx)
	}
	c.o.Logger.Info(fmt.Sprintf("rejoining the cluster, as '%s' has prepared", r.command()), "local-member-id", r.Member.String())
	c.o.Name, c.o.Cluster, c.o.Existing, c.o.SRV, c.o.Discovery = r.Name, r.Cluster, true, SRV{}, Discovery{}
	as, err := c.find(ctx)
	if err == nil && as.self != r.Member {
		err = fmt.Errorf("%w: the cluster knows the member at this place as %s, and it was prepared as %s", ErrCluster, as.self, r.Member)
	}
	if err != nil {
		return nil, fmt.Errorf("rejoin the cluster (%s): %w; if its members have changed since, run '%s' again",
			filepath.Join(c.o.DataDir, RejoinFile), err, r.command())
	}
	return as, nil
}

// ReadRejoin reads what was left for the next start; nil: nothing was.
func ReadRejoin(dataDir string) (*Rejoin, error) {
	path := filepath.Join(dataDir, RejoinFile)
	text, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read how to rejoin the cluster: %w", err)
	}
	var row rejoinRow
	if err := json.Unmarshal(text, &row); err != nil {
		return nil, fmt.Errorf("%s cannot be read; run 'kvd member rejoin' again, or remove it: %w", path, err)
	}
	id, err := member.ParseID(row.Member)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return &Rejoin{Member: id, Name: row.Name, Cluster: row.Cluster, Promote: row.Promote, Command: row.Command}, nil
}

// Write leaves r for the next start, in one step and durably.
func (r *Rejoin) Write(dataDir string) error {
	row := rejoinRow{Note: fmt.Sprintf(rejoinNote, r.command()), Member: r.Member.String(), Name: r.Name, Cluster: r.Cluster, Promote: r.Promote, Command: r.Command}
	text, err := json.MarshalIndent(row, "", "  ")
	if err != nil {
		return err
	}
	if _, err := datadir.MkdirAll(dataDir); err != nil { // it may have gone with the data
		return fmt.Errorf("make the data directory: %w", err)
	}
	dir, err := datadir.Open(dataDir)
	if err == nil {
		defer dir.Close()
		err = dir.Write(RejoinFile, append(text, '\n'))
	}
	if err != nil {
		return fmt.Errorf("write how to rejoin the cluster: %w", err)
	}
	return nil
}

// ForgetRejoin removes what was left, if anything was.
func ForgetRejoin(dataDir string) error {
	err := os.Remove(filepath.Join(dataDir, RejoinFile))
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return atomicfile.SyncDir(dataDir)
}
