package bootstrap

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
)

// RejoinFile is the name of the file that stores a Rejoin. It is next to member/ in the data
// directory, so that it survives when member/ is replaced.
const RejoinFile = "kvd-rejoin.json"

// AutoRejoinFile is the name of the file in which package autorejoin keeps its progress. It is next
// to RejoinFile.
const AutoRejoinFile = "kvd-auto-rejoin.json"

// Rejoin instructs the next start to join a cluster to which this member has already been added. It
// overrides the bootstrap options, and stays on disk until the member is a voter.
type Rejoin struct {
	Member  member.ID // the ID that the cluster assigned
	Name    string
	Cluster []Seed // all members, including this one
	Promote bool   // added as a learner and to be promoted
	// Command is the command that wrote the file, and that the operator should rerun if the join
	// fails. Empty means "kvd member rejoin".
	Command string
}

func (r *Rejoin) command() string { return cmp.Or(r.Command, "kvd member rejoin") }

// rejoinJSON is the JSON format of a Rejoin.
type rejoinJSON struct {
	Note    string `json:"note"`
	Member  string `json:"member"` // hex
	Name    string `json:"name"`
	Cluster []Seed `json:"cluster"`
	Promote bool   `json:"promote"`
	Command string `json:"command,omitempty"`
}

const rejoinNote = "Written by '%s'. The next start joins this cluster; kvd removes the file when it has a vote there."

// identify determines this member's identity. A rejoin file, if present, overrides the options.
func (c candidate) identify(ctx context.Context) (*identity, error) {
	r, err := ReadRejoin(c.o.DataDir)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return c.find(ctx)
	}
	c.o.Logger.Info(fmt.Sprintf("rejoining the cluster, as prepared by '%s'", r.command()), "local-member-id", r.Member.String())
	c.o.Name = r.Name
	c.o.Cluster = r.Cluster
	c.o.Existing = true
	c.o.SRV = SRV{}
	c.o.Discovery = Discovery{}
	ident, err := c.find(ctx)
	if err == nil && ident.self != r.Member {
		err = fmt.Errorf("%w: the cluster has member %s at these peer URLs, but the rejoin was prepared for member %s",
			ErrCluster, ident.self, r.Member)
	}
	if err != nil {
		return nil, fmt.Errorf("rejoin the cluster (%s): %w; if its members have changed since, run '%s' again",
			filepath.Join(c.o.DataDir, RejoinFile), err, r.command())
	}
	return ident, nil
}

// seedsIn returns the reported members as seeds, using the given seed for the rejoining member. It
// prefers the report to the rejoin file, because other hosts may have left or joined since the file
// was written. If the rejoining member is not in the report, seedsIn returns the stored members.
func (r *Rejoin) seedsIn(report member.Report, own Seed) []Seed {
	if _, listed := report.Member(r.Member); !listed {
		return r.Cluster
	}
	seeds := []Seed{own}
	for _, m := range report.Members {
		if m.ID != r.Member {
			seeds = append(seeds, Seed{Name: m.ID.String(), PeerURLs: m.PeerURLs})
		}
	}
	return seeds
}

// ReadRejoin reads the rejoin file. It returns nil if there is none.
func ReadRejoin(dataDir string) (*Rejoin, error) {
	path := filepath.Join(dataDir, RejoinFile)
	text, err := bounded.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read the rejoin file: %w", err)
	}
	var row rejoinJSON
	if err := json.Unmarshal(text, &row); err != nil {
		return nil, fmt.Errorf("%s cannot be read; run 'kvd member rejoin' again, or remove it: %w", path, err)
	}
	id, err := member.ParseID(row.Member)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return &Rejoin{Member: id, Name: row.Name, Cluster: row.Cluster, Promote: row.Promote, Command: row.Command}, nil
}

// Write stores r for the next start, atomically and durably.
func (r *Rejoin) Write(dataDir string) error {
	row := rejoinJSON{
		Note: fmt.Sprintf(rejoinNote, r.command()), Member: r.Member.String(), Name: r.Name,
		Cluster: r.Cluster, Promote: r.Promote, Command: r.Command,
	}
	text, err := json.MarshalIndent(row, "", "  ")
	if err != nil {
		return err
	}
	if _, err := datadir.MkdirAll(dataDir); err != nil { // the directory may have been lost with the data
		return fmt.Errorf("create the data directory: %w", err)
	}
	dir, err := datadir.Open(dataDir)
	if err == nil {
		defer dir.Close()
		err = dir.Write(RejoinFile, append(text, '\n'))
	}
	if err != nil {
		return fmt.Errorf("write the rejoin file: %w", err)
	}
	return nil
}

// ForgetRejoin removes the rejoin file if it exists.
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
