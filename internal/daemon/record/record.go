// Package record lets a service remember its member, so that a change on the host cannot make it serve
// an empty store, older data, or its data without TLS.
//
// A process that has started saves the record outside its data directory. The next start compares the
// record with the host and the configuration, before it opens anything. DESIGN.md has the rules.
package record

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/shell"
	"kvd/internal/config"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/wal"
)

// fileName is the name of the record in its directory.
const fileName = "service.json"

// record describes the last start of a service.
type record struct {
	ConfigFile string `json:"config-file"`
	// Sources has the source of each guarded option that was in effect. See config.Config.Sources.
	Sources map[string]string `json:"sources,omitempty"`

	// A proxy has none of the following fields.
	Member     member.ID        `json:"member,omitempty"`
	Cluster    member.ClusterID `json:"cluster,omitempty"`
	DataDir    string           `json:"data-dir,omitempty"`
	Database   location         `json:"database,omitzero"`
	WAL        location         `json:"wal,omitzero"`
	Written    time.Time        `json:"written,omitzero"`     // the modification time of the WAL
	Standalone bool             `json:"standalone,omitempty"` // see isStandalone
}

func (r record) String() string {
	if r.Member == 0 {
		return "this service ran a proxy"
	}
	text := fmt.Sprintf("this service ran member %s of cluster %s with its data in %s", r.Member, r.Cluster, r.DataDir)
	if filepath.Dir(r.WAL.Path) != filepath.Join(r.DataDir, "member") {
		text += " and its WAL in " + r.WAL.Path
	}
	return text
}

// Save stores the record of a process that has started with the configuration c.
func Save(dir string, c *config.Config, kind datadir.Kind) error {
	r := record{ConfigFile: configFile(c), Sources: guardedSources(c)}
	if kind == datadir.Member {
		paths := c.Paths()
		id, err := wal.IdentityOf(paths.Log)
		if err != nil {
			return err
		}
		r.Member = member.ID(id.Member)
		r.Cluster = member.ClusterID(id.Cluster)
		r.DataDir = locationOf(paths.Data).Path
		r.Database = locationOf(paths.Database)
		r.WAL = locationOf(paths.Log)
		r.Standalone = isStandalone(c)
		r.Written = lastWrite(paths.Log)
	}
	text, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	if _, err := datadir.MkdirAll(dir); err != nil {
		return err
	}
	return withDir(dir, func(d datadir.Dir) error { return d.Write(fileName, append(text, '\n')) })
}

// Check returns an error if the service whose record is in dir must not start with the configuration
// c. It changes nothing.
func Check(dir string, c *config.Config) error {
	// An instance cannot keep a record below the directory of a kvd.service that runs as another user.
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrPermission) {
		return checkUnconfigured(dir, c)
	}
	r, err := read(dir)
	if err != nil && !hasData(c.Paths()) { // An unreadable record does not stop a member that has its data.
		return err
	}
	if err := checkUnconfigured(dir, c); err != nil {
		return err
	}
	if err := cmp.Or(r.checkData(c), r.checkSettings(c)); err != nil {
		return &ConflictError{cause: err, record: r, path: filepath.Join(dir, fileName)}
	}
	return nil
}

// ConflictError means that a start would contradict the record. [Forget] resolves it.
type ConflictError struct {
	cause  error
	record record
	path   string // of the record
}

func (e *ConflictError) Error() string {
	return fmt.Sprintf("%v; to start in the present state anyway, run %s", e.cause, shell.Cite("rm", e.path))
}

// Unwrap returns the cause.
func (e *ConflictError) Unwrap() error { return e.cause }

// Recorded describes what the service ran before.
func (e *ConflictError) Recorded() string { return e.record.String() }

// DataIsGone reports whether the recorded data is known to exist no longer. Only root can check a
// place over which a file system has been mounted.
func (e *ConflictError) DataIsGone() bool { return e.record.Member == 0 || e.record.Database.isGone() }

// CheckFromOutside is like Check, for a command that has loaded c without the service's flags and
// environment. It checks nothing unless c is the complete configuration of a packaged service.
func CheckFromOutside(c *config.Config) error {
	dataDir, dir := config.UnitDirectories(configFile(c))
	if dir == "" || !onlyFiles(c.Sources()) {
		return nil
	}
	r, err := read(dir)
	if errors.Is(err, fs.ErrPermission) {
		return err
	}
	if r.ConfigFile != "" && r.ConfigFile != configFile(c) || !onlyFiles(r.Sources) {
		return nil
	}
	asService := *c
	if !c.Given("data-dir") {
		asService.Member.DataDir = dataDir
	}
	return Check(dir, &asService)
}

// CopyRemedy says how to bring the data to another place. After a move, a reboot or a socket could start
// the service on the emptied directory, which looks like a wipe.
const CopyRemedy = "mask and stop kvd ('Keep kvd stopped' in the systemd guide), " +
	"copy its data there with 'cp -a' in place of any older copy, configure kvd to use the copy, and unmask it; " +
	"keep the original until this command has succeeded"

// CheckLatest returns an error unless c leads to the data that the service whose record is in dir has
// last served, or to a successor. Unlike Check, it rejects an older copy even if that data is gone.
func CheckLatest(dir string, c *config.Config) error {
	r, err := read(dir)
	paths := c.Paths()
	if err != nil || r.Member == 0 || r.isAt(paths) || r.hasSuccessor(paths) {
		return err
	}
	return fmt.Errorf("%s, but %s; mount the newer data there, or %s; "+
		"to give up the newer data, run %s", r, describe(c), CopyRemedy, shell.Cite("rm", filepath.Join(dir, fileName)))
}

// Forget removes the record of the packaged service that reads a configuration file, if there is one.
func Forget(file string) error {
	_, dir := config.UnitDirectories(file)
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return withDir(dir, func(d datadir.Dir) error { return errors.Join(d.Remove(fileName), d.Sync(".")) })
}

// read returns the stored record, or an empty one if there is none or it cannot be read.
func read(dir string) (record, error) {
	path := filepath.Join(dir, fileName)
	text, err := bounded.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return record{}, nil
	}
	var r record
	if err == nil {
		err = json.Unmarshal(text, &r)
	}
	if err != nil {
		return record{}, fmt.Errorf("cannot read where this service's data was: %w; if it has none, run %s", err, shell.Cite("rm", path))
	}
	// On an overlay, a record from kvd 1.12 has the database as its own mount point.
	if r.Database.Mount == r.Database.Path && isBelowOverlay(r.Database.Path, r.WAL.Mount) {
		r.Database.Mount = r.WAL.Mount
	}
	return r, nil
}

func withDir(dir string, do func(datadir.Dir) error) error {
	d, err := datadir.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	return do(d)
}

func configFile(c *config.Config) string { return cmp.Or(c.File, config.DefaultFile) }
