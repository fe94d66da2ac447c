package config

import (
	"regexp"
	"strings"
)

// credentialsDirectory matches the directory in which systemd passes a unit its credentials.
var credentialsDirectory = regexp.MustCompile(`/run/credentials/[^/]+/`)

// IsInherited reports whether an option belongs to the cluster, so that a joining host copies it.
func IsInherited(name string) bool {
	o := optionNamed(name)
	return o != nil && o.isInherited()
}

func (o *option) isInherited() bool { return o.is(clusterWide | inherited) }

// Shared returns the inherited options that do not have their default, with their values in command-line
// syntax. The result is not nil. It names key files, but contains no keys.
func (c *Config) Shared() map[string]string {
	values := map[string]string{}
	defaults := newLoader(nil).names
	for _, o := range table(c) {
		value := o.value.text()
		if o.isInherited() && c.Given(o.name) && value != defaults[o.name].value.text() {
			values[o.name] = credentialsDirectory.ReplaceAllString(value, "credential:") // The other host's unit may have another name.
		}
	}
	return values
}

// Inherit returns the settings that this configuration takes from another member's result of Shared. An option that
// is set here keeps its value, and one that this version does not know is ignored.
func (c *Config) Inherit(shared map[string]string) (settings []Setting) {
	// The mode is the unit of the retention, so the two must come from the same host.
	setsCompaction := c.Given("auto-compaction-mode") || c.Given("auto-compaction-retention")
	for _, o := range table(c) {
		isOwn := c.Given(o.name) || setsCompaction && strings.HasPrefix(o.name, "auto-compaction-")
		if value, isShared := shared[o.name]; isShared && o.isInherited() && !isOwn {
			settings = append(settings, Setting{o.name, value})
		}
	}
	return settings
}

// Files returns the files that a setting names, as paths or as credential:NAME.
func (s Setting) Files() []string {
	c := new(Config)
	o := c.option(s.Name)
	if o.value.set(s.Value) != nil {
		return nil
	}
	return o.paths(c)
}
