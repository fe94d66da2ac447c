package provision

import (
	"bytes"
	"cmp"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/base/bounded"
	"kvd/internal/config"
	"kvd/internal/storage/vfs"
)

// These comments precede the settings that the commands write to a configuration file. "kvd cluster
// reset" finds the settings by writtenBy and bootstrappedComment, so those two texts are a stored
// format and must not change.
const (
	writtenBy           = `Written by "kvd cluster`
	createdComment      = writtenBy + ` create".`
	joinedComment       = writtenBy + ` join".`
	replacedComment     = writtenBy + `"; the replaced settings are commented out above.`
	bootstrappedComment = `There is a cluster: without its data this member founds no other one.`
)

// configFile holds the member's configuration and the planned changes to it.
//
// The commands keep their settings in a drop-in file, so that configuration management can own the
// main file. A setting that exists is changed in the file that has it, and a host whose cluster
// settings are in the main file gets no drop-in file. See assign.
type configFile struct {
	*config.Config          // as the service would load it; nil if it is invalid
	path           string   // empty if only variables configure the member
	environ        []string // the variables that override the file

	planned    []config.Setting
	conflict   config.OnConflict // whether planned may overwrite existing settings
	oldAddress string            // the address being replaced; empty if the host has not moved
	// stale means that a running member uses addresses or certificates that differ from the planned
	// ones, so it needs a restart.
	stale bool
}

// fileTexts maps the paths of configuration files to their contents.
type fileTexts map[string][]byte

func (f *configFile) ownPath() string { return config.ClusterFile(f.path) }

// isNew reports whether the main file is missing from the packaged configuration directory. It then
// counts as empty, because the file of a service instance may not exist yet.
func (f *configFile) isNew() bool {
	_, err := os.Lstat(f.path)
	return errors.Is(err, fs.ErrNotExist) && isPackaged(f.path) && vfs.Exists(filepath.Dir(f.path))
}

func (f *configFile) load() (err error) {
	if _, err := bounded.ReadConfig(f.path); errors.Is(err, fs.ErrPermission) {
		return withRootHint(err)
	}
	f.Config, err = f.parse(nil)
	return err
}

// parse returns the configuration that the service would load if the given files were changed.
func (f *configFile) parse(changed fileTexts) (*config.Config, error) {
	texts := fileTexts{}
	if f.isNew() {
		texts[f.path] = nil
	}
	maps.Copy(texts, changed)
	return config.Preview(cmp.Or(f.path, os.DevNull), f.environ, texts)
}

// read returns the contents of the main file and of the drop-in files that exist.
func (f *configFile) read() (fileTexts, error) {
	texts := fileTexts{}
	if f.path == "" {
		return texts, nil
	}
	for _, path := range append([]string{f.path, f.ownPath()}, f.DropIns...) {
		text, err := bounded.ReadConfig(path)
		switch {
		case err == nil:
			texts[path] = text
		case !errors.Is(err, fs.ErrNotExist):
			return nil, err
		}
	}
	return texts, nil
}

// plan records which of the settings have to be written.
func (f *configFile) plan(settings []config.Setting, conflict config.OnConflict) (problems []error) {
	f.conflict = conflict
	f.planned, problems = f.Diff(settings, conflict)
	return problems
}

func (f *configFile) hasChanges() bool { return len(f.planned) > 0 }

func (f *configFile) moved() bool { return f.oldAddress != "" }

// preview returns the configuration as it will be after the planned changes.
func (f *configFile) preview() (*config.Config, error) { return f.with(f.planned) }

// with returns the configuration as it would be with the settings.
func (f *configFile) with(settings []config.Setting) (*config.Config, error) {
	changed, err := f.edited(replacedComment, settings)
	if err != nil {
		return nil, err
	}
	return f.parse(changed)
}

// assign returns the settings that each file gets, and the current contents of the files.
func (f *configFile) assign(settings []config.Setting) (byFile map[string][]config.Setting, texts fileTexts, err error) {
	texts, err = f.read()
	if err != nil {
		return nil, nil, err
	}
	// Certificates and the URLs that use them stay together. If they were split, a template could
	// restore the plaintext URLs without causing an error.
	if slices.ContainsFunc(settings, func(s config.Setting) bool { return s.Name == "peer-cert-file" }) {
		return map[string][]config.Setting{f.ownPath(): settings}, texts, nil
	}
	home := f.path
	_, hasOwnFile := texts[f.ownPath()]
	isSetup := f.hasChanges() && f.conflict == config.Reject && !bytes.Contains(texts[f.path], []byte(writtenBy))
	if hasOwnFile || isSetup {
		home = f.ownPath()
	}
	byFile = map[string][]config.Setting{}
	for _, s := range settings {
		to := home
		for _, path := range append(slices.Sorted(maps.Keys(texts)), home) { // The last file that has it keeps it.
			if config.Sets(texts[path], s.Name) {
				to = path
			}
		}
		byFile[to] = append(byFile[to], s)
	}
	return byFile, texts, nil
}

// edited returns the new contents of the files that change if the settings are written below comment.
func (f *configFile) edited(comment string, settings []config.Setting) (fileTexts, error) {
	byFile, texts, err := f.assign(settings)
	if err != nil {
		return nil, err
	}
	changed := fileTexts{}
	for path, text := range texts {
		if rest := config.CommentOut(text, settings); !bytes.Equal(rest, text) {
			changed[path] = rest
		}
	}
	for path, assigned := range byFile {
		changed[path] = config.Edit(config.CommentOut(texts[path], settings), comment, assigned)
	}
	return changed, nil
}

// show prints the planned settings.
func (f *configFile) show(c Console) {
	byFile, texts, _ := f.assign(f.planned) // Writing the settings reports an error.
	for _, path := range slices.Sorted(maps.Keys(byFile)) {
		lines := ""
		for _, s := range byFile[path] {
			lines += "\n  " + s.String()
		}
		if f.conflict == config.Overwrite {
			c.Printf("The following settings will be written to %s, replacing any existing values:\n%s\n", path, lines)
		} else {
			c.Printf("The following settings will be added to %s:\n%s\n", path, lines)
		}
	}
	for _, path := range slices.Sorted(maps.Keys(texts)) {
		for _, s := range f.planned {
			if config.Sets(texts[path], s.Name) && !slices.Contains(byFile[path], s) {
				c.Printf("%s will be commented out in %s. If that file comes from a template, remove it there too.", s.Name, path)
			}
		}
	}
}

// commit writes the planned settings below the given comment, or below replacedComment if they
// overwrite existing settings.
func (f *configFile) commit(comment string) error {
	if !f.hasChanges() {
		return nil
	}
	if f.conflict == config.Overwrite {
		comment = replacedComment
	}
	return f.write(comment, f.planned...)
}

func (f *configFile) write(comment string, settings ...config.Setting) error {
	changed, err := f.edited(comment, settings)
	if err != nil {
		return err
	}
	return f.store(changed)
}

// withoutClusterLines removes the settings that the commands wrote from a configuration file. It
// returns the remaining text and the removed settings. Unrelated lines that directly follow those
// settings are kept. isOwnFile is true for the commands' own file, which also has the settings that the host has inherited.
func withoutClusterLines(text []byte, isOwnFile bool) (rest []byte, removed []string) {
	var kept []string
	written := false
	for line := range strings.Lines(string(text)) {
		name, _, _ := strings.Cut(strings.TrimPrefix(line, "# "), " = ")
		switch {
		case strings.HasPrefix(line, "# "+writtenBy), strings.HasPrefix(line, "# "+bootstrappedComment):
			written = true
			if len(kept) > 0 && kept[len(kept)-1] == "\n" {
				kept = kept[:len(kept)-1]
			}
		case written && (isClusterOption(name) || isOwnFile && config.IsInherited(name)):
			if !strings.HasPrefix(line, "#") {
				removed = append(removed, strings.TrimSpace(line))
			}
		default:
			written = written && strings.TrimSpace(line) != ""
			kept = append(kept, line)
		}
	}
	return []byte(strings.Join(kept, "")), removed
}

// isClusterOption reports whether name is one of the options that the commands write.
func isClusterOption(name string) bool {
	return slices.Contains([]string{
		"name", "listen-peer-urls", "initial-advertise-peer-urls", "listen-client-urls", "advertise-client-urls",
		"cert-file", "key-file", "trusted-ca-file", "client-cert-auth",
		"peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-client-cert-auth", "peer-cert-allowed-hostname",
		"initial-cluster-token", "initial-cluster-state", RetentionOption, modeOption,
		autoRejoinOption, autopilotOption, deadAfterOption, spareOption, priorityOption,
	}, name)
}
