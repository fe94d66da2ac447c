package takeover

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/config"
	servicerecord "kvd/internal/daemon/record"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/vfs"
)

const (
	stateDir     = "/var/lib/kvd-takeover"
	recordPath   = stateDir + "/takeover.json"
	snapshotPath = stateDir + "/snapshot.db"
	// originalsDir holds copies of the host's files from before the takeover, under their full paths.
	originalsDir = stateDir + "/originals"
	// lastConfigPath keeps kvd's configuration after a rollback, because it may have been edited.
	lastConfigPath = stateDir + "/kvd.toml.rolled-back"
	runtimeDir     = "/run/kvd-takeover"
	recordFormat   = 1
)

// record holds everything that is needed to switch the host in either direction while neither
// server runs. It exists from just before etcd is stopped until a rollback has finished.
type record struct {
	Format int `json:"format"`
	// Complete is true if kvd has replaced etcd and no switch is in progress.
	Complete bool `json:"complete"`
	Offline  bool `json:"offline"`
	// KvdStarted is true if kvd may have written to the data.
	KvdStarted bool `json:"kvd_started"`
	// EtcdLogEnd is the last entry of the WAL when an offline migration stopped etcd, if it is known.
	EtcdLogEnd peer.LogEnd `json:"etcd_log_end"`
	// EtcdFailed is true if etcd has failed to start with its original settings, so they may be corrected.
	EtcdFailed bool `json:"etcd_failed"`
	// Installed is true while kvd's files are in place. They then belong to the administrator, who may edit them.
	Installed bool `json:"installed"`
	// Sockets lists the socket units that a rollback has disabled.
	Sockets []string `json:"sockets,omitempty"`

	Unit        string `json:"unit"`
	EtcdVersion string `json:"etcd_version"`
	// EtcdConfig has etcd's settings as a kvd.toml. Unlike the text in Files, it does not follow edits.
	EtcdConfig string `json:"etcd_config"`
	// EtcdNeeds lists etcd's binary and unit file, and EtcdSettings the files that configure it.
	EtcdNeeds    []string `json:"etcd_needs"`
	EtcdSettings []string `json:"etcd_settings"`
	EtcdDataDir  string   `json:"etcd_data_dir"`
	// EtcdLinks maps each directory that etcd reaches through a symbolic link to its real path.
	EtcdLinks map[string]string `json:"etcd_links"`
	// EtcdDirs lists the directories that etcd's user owns along the path to the data, outermost
	// first. A reinstalled package may recreate them with root as the owner.
	EtcdDirs []string `json:"etcd_dirs"`
	// DataDir is kvd's data directory. It equals EtcdDataDir if the data stays in place.
	DataDir string `json:"data_dir"`
	// Members is the membership at the time of the takeover.
	Members []member.Member `json:"members"`
	// Files maps the path of each file that the takeover installs to its content.
	Files map[string]string `json:"files"`

	// databaseBytes is the size that the rollback in progress has observed. It is not stored.
	databaseBytes int64
	// clearsCheckpoints is the decision of the rollback in progress. It is not stored.
	clearsCheckpoints bool
}

// readRecord returns the host's record, or nil if there is none.
func readRecord(path string) (*record, error) {
	content, err := bounded.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil // there is no record
	} else if err != nil {
		return nil, err
	}
	r := &record{}
	if err := json.Unmarshal(content, r); err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", path, err)
	}
	if r.Format != recordFormat {
		return nil, fmt.Errorf("%s has format %d, but this kvd reads format %d; upgrade kvd", path, r.Format, recordFormat)
	}
	// A record from kvd 1.12.1 or earlier lacks these fields.
	r.Installed = r.Installed || r.Complete
	r.EtcdConfig = cmp.Or(r.EtcdConfig, r.Files[config.DefaultFile])
	return r, nil
}

// readEditedRecord returns the host's record, which must exist, with the current kvd.toml.
func readEditedRecord() (*record, error) {
	r, err := readRecord(recordPath)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return nil, fmt.Errorf("%s has been removed", recordPath)
	}
	return r, r.adoptEdits()
}

func (r *record) save() error {
	content, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	return atomicfile.Write(recordPath, content, atomicfile.Options{})
}

// discard removes what is left of a takeover on a host that runs etcd.
func (r *record) discard(ctx context.Context) error {
	if text, hasSettings := readConfigFile(); r.Installed && hasSettings {
		r.Files[config.DefaultFile] = text
	}
	r.Installed = false
	if err := errors.Join(r.save(), writeFile(lastConfigPath, r.Files[config.DefaultFile], atomicfile.Options{})); err != nil {
		return err
	}
	if err := uninstall(slices.Collect(maps.Keys(r.Files))); err != nil {
		return err
	}
	if err := releaseUnits(ctx, r.Unit, kvdUnit); err != nil {
		return err
	}
	return remove(recordPath)
}

// isFromEtcd34 reports whether the member ran an etcd that cannot read kvd's log entries.
func (r *record) isFromEtcd34() bool {
	return member.ReleaseLine(r.EtcdVersion).Compare(peer.OldestVersion) < 0
}

// config returns kvd's configuration, with the data directory set to wherever the member's data is
// now.
func (r *record) config() (*config.Config, error) {
	c, err := loadConfig(r.Files[config.DefaultFile])
	if err != nil {
		return nil, err
	}
	c.Member.DataDir = r.DataDir
	if !vfs.Exists(filepath.Join(r.DataDir, memberDir)) {
		c.Member.DataDir = r.EtcdDataDir
	}
	return c, nil
}

// errMoved means that kvd's configuration names other directories than the takeover has set.
var errMoved = errors.New("data-dir or wal-dir in " + config.DefaultFile + " has changed since the takeover")

// adoptEdits makes the record use the current kvd.toml, which the administrator may have edited.
func (r *record) adoptEdits() error {
	text, hasSettings := readConfigFile()
	if !r.Installed || !vfs.Exists(config.DefaultFile) {
		return nil
	}
	edited, err := loadConfig(text)
	if err != nil {
		return fmt.Errorf("kvd's configuration is invalid; correct it, or move it away: %w", err)
	}
	if !edited.Given("data-dir") {
		if !hasSettings { // A reinstalled package has replaced the file with its sample.
			return nil
		}
		edited.Member.DataDir = kvdDataDir
		if r.KvdStarted && !vfs.Exists(edited.Paths().Database) { // The unit may set the directory.
			edited.Member.DataDir = r.DataDir
		}
	}
	recorded, err := loadWithoutDropIns(r.EtcdConfig)
	if err != nil {
		return err
	}
	if now, was := edited.Paths(), recorded.Paths(); now.Member != was.Member || now.Log != was.Log {
		return fmt.Errorf("%w; the data must be in %s and %s; %s", errMoved, was.Member, was.Log, servicerecord.CopyRemedy)
	}
	r.Files[config.DefaultFile] = text
	return nil
}

// readConfigFile returns the text of kvd.toml, and whether it has more than comments.
func readConfigFile() (text string, hasSettings bool) {
	content, _ := bounded.ReadFile(config.DefaultFile) // A missing file counts as empty.
	for line := range bytes.Lines(content) {
		line = bytes.TrimSpace(line)
		hasSettings = hasSettings || len(line) > 0 && line[0] != '#'
	}
	return string(content), hasSettings
}

// loadWithoutDropIns loads etcd's settings, which kvd's drop-in files may contradict.
func loadWithoutDropIns(text string) (*config.Config, error) {
	return config.Preview(lastConfigPath, nil, map[string][]byte{lastConfigPath: []byte(text)})
}

func loadConfig(text string) (*config.Config, error) {
	return config.Preview(config.DefaultFile, nil, map[string][]byte{config.DefaultFile: []byte(text)})
}

// originalOf returns the path of the copy that saveOriginals makes of a file.
func originalOf(path string) string { return filepath.Join(originalsDir, path) }

// saveOriginals copies etcd's settings and the files that the takeover will replace.
func (r *record) saveOriginals() error {
	if err := os.MkdirAll(stateDir, 0o700); err != nil {
		return err
	}
	if err := errors.Join(atomicfile.SyncDir(filepath.Dir(stateDir)), os.RemoveAll(originalsDir)); err != nil {
		return err
	}
	for _, path := range slices.AppendSeq(slices.Clone(r.EtcdSettings), maps.Keys(r.Files)) {
		content, err := bounded.ReadFile(path)
		if err == nil {
			err = writeFile(originalOf(path), string(content), atomicfile.Options{})
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// placeholderFiles returns those of the takeover's files that belong to etcd's unit.
func (r *record) placeholderFiles() []string {
	return []string{dropInPath(r.Unit, dropInName), fallbackUnitPath(r.Unit)}
}

// install writes the files that make kvd run in etcd's place. A repeated call writes only the
// placeholder, and a configuration that has been lost.
func (r *record) install() error {
	_, hasSettings := readConfigFile()
	for path, content := range r.Files {
		isLost := path == config.DefaultFile && !hasSettings
		if r.Installed && !isLost && !slices.Contains(r.placeholderFiles(), path) {
			continue
		}
		if err := installFile(path, content); err != nil {
			return err
		}
	}
	r.Installed = true
	return r.save()
}

// uninstall restores those of the files that install has replaced, and removes the others.
func uninstall(paths []string) error {
	for _, path := range paths {
		original, err := bounded.ReadFile(originalOf(path))
		if err == nil {
			err = installFile(path, string(original))
		} else if errors.Is(err, fs.ErrNotExist) {
			err = remove(path)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// installFile writes a file of the host. A kvd.toml may contain a password, so only root and the
// service's group can read it.
func installFile(path, content string) error {
	o := atomicfile.Options{Mode: 0o644}
	if filepath.Ext(path) == ".toml" {
		group, err := user.LookupGroup(kvdGroup)
		if err != nil {
			return fmt.Errorf("%w; install kvd's package", err)
		}
		gid, err := strconv.Atoi(group.Gid)
		if err != nil {
			return err
		}
		o = atomicfile.Options{Mode: 0o640, Owner: &atomicfile.Owner{GID: gid}}
	}
	return writeFile(path, content, o)
}

// writeFile durably writes a file, and creates its directory if necessary.
func writeFile(path, content string, o atomicfile.Options) error {
	if err := mkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	return atomicfile.Write(path, []byte(content), o)
}

// mkdirAll durably creates a directory and its parents, readable by all regardless of the umask.
func mkdirAll(dir string) error {
	if vfs.Exists(dir) {
		return nil
	}
	if err := mkdirAll(filepath.Dir(dir)); err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o755); err != nil {
		return err
	}
	return errors.Join(os.Chmod(dir, 0o755), atomicfile.SyncDir(filepath.Dir(dir)))
}

// remove durably removes a file, if it exists.
func remove(path string) error {
	if err := os.Remove(path); errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(path))
}
