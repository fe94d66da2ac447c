package config

import (
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/config/etcdconfig"
)

// EtcdProcess describes how a running etcd was started.
type EtcdProcess struct {
	Source  string   // names the process in comments
	Args    []string // without the program name
	Environ []string
	Dir     string // the working directory
}

// ImportProcess converts the configuration of a running etcd member. Relative paths become
// absolute. A setting that kvd cannot honor is reported in Errors, unless it only affects a first
// start.
func ImportProcess(p EtcdProcess, read ReadFile) (*Imported, error) {
	from, err := etcdSchema().ReadProcess(p.Source, p.Args, p.Environ, func(name string) ([]byte, error) {
		return read(p.absolute(name))
	})
	if err != nil {
		return nil, err
	}
	delete(from.Settings, "logger") // It only chooses between logging libraries of etcd 3.4.
	for name, s := range from.Settings {
		if o := optionNamed(name); o.accepts == "path" && !filepath.IsAbs(s.Text) {
			s.Text = p.absolute(s.Text)
			s.Remark = "it was relative to etcd's working directory"
		}
	}
	var errs Errors
	for i, l := range from.Lost {
		if l.Effect == etcdconfig.OnEveryStart {
			errs = append(errs, Error{
				Source: l.From.Text, Problem: strings.TrimPrefix(l.Why, etcdconfig.RejectedPrefix),
				Suggestion: "kvd does not accept this setting, so change it and restart etcd",
			})
		}
		from.Lost[i].Effect = etcdconfig.NoEffect
		from.Lost[i].Why = strings.TrimPrefix(l.Why, etcdconfig.RejectedPrefix)
	}
	imported, err := toFile(from, nil)
	if err == nil {
		imported.Errors = append(errs, imported.Errors...)
	}
	return imported, err
}

func (p EtcdProcess) absolute(name string) string {
	if filepath.IsAbs(name) {
		return name
	}
	return filepath.Join(p.Dir, name)
}

// Files returns the absolute paths of the certificates, keys and log files that c names.
func (c *Config) Files() (files []string) {
	for _, s := range sections(c) {
		for _, o := range s.options {
			if !slices.Contains([]string{"data-dir", "wal-dir", "config-file", "local-socket"}, o.name) {
				files = append(files, o.paths(c)...)
			}
		}
	}
	slices.Sort(files)
	return slices.DeleteFunc(slices.Compact(files), func(file string) bool { return !filepath.IsAbs(file) })
}
