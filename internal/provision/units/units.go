// Package units keeps kvd's systemd units consistent with its configuration. It derives the socket
// units' addresses from kvd.toml, opens and closes the sockets when the service starts and stops,
// and runs the configuration check with a unit's own user, environment and credentials.
//
// The daemon calls only CheckInherited, ExtendDefaultTimeout and the Request functions. systemd and the
// package's scripts reach the rest through "kvd systemd". See packaging/DESIGN.md.
package units

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/config"
)

// Service is kvd.service or an instance of kvd@.service.
type Service struct {
	instance string // empty for kvd.service
	root     string // the file system root; empty except in tests
}

var serviceName = regexp.MustCompile(`^kvd(?:@([\w:.\\-]+?))?(?:\.service)?$`)

// ParseService returns the service with a name such as "kvd" or "kvd@second.service".
func ParseService(name string) (Service, error) {
	found := serviceName.FindStringSubmatch(name)
	if found == nil {
		return Service{}, fmt.Errorf("%q is not a kvd service; expected kvd or kvd@NAME", name)
	}
	return Service{instance: found[1]}, nil
}

// ServiceOf returns the packaged service that reads a configuration file, if there is one.
func ServiceOf(file string) (Service, bool) {
	name, ok := strings.CutSuffix(filepath.Base(file), ".toml")
	if !ok || filepath.Dir(file) != filepath.Dir(config.DefaultFile) {
		return Service{}, false
	}
	if file == config.DefaultFile {
		return Service{}, true
	}
	s, err := ParseService("kvd@" + name + ".service")
	return s, err == nil
}

// ownCgroups returns the content of /proc/self/cgroup, or "" if that is unreadable.
func ownCgroups() string {
	groups, _ := bounded.ReadFile("/proc/self/cgroup")
	return string(groups)
}

var serviceInCgroup = regexp.MustCompile(`(?m)^\d+:(?:name=systemd)?:.*/([^/\n]+\.service)(?:/|$)`)

// serviceIn returns the innermost service in the result of ownCgroups, or "" if there is none.
func serviceIn(cgroups string) string {
	if found := serviceInCgroup.FindAllStringSubmatch(cgroups, -1); found != nil {
		return found[len(found)-1][1] // The unified hierarchy is listed last.
	}
	return ""
}

// invokedService returns the system service that has started this process, or "" if that is unknown. Unlike
// serviceIn, it works in a cgroup namespace.
func invokedService() string {
	const prefix = "/run/systemd/units/invocation:"
	links, _ := filepath.Glob(prefix + "*.service") // The pattern is valid.
	for _, link := range links {
		if id, err := os.Readlink(link); err == nil && id == os.Getenv("INVOCATION_ID") {
			return strings.TrimPrefix(link, prefix)
		}
	}
	return ""
}

// Name returns the name that operators type: "kvd" or "kvd@NAME".
func (s Service) Name() string { return s.withInstance("kvd") }

func (s Service) unit() string { return s.Name() + ".service" }

// Sockets returns the names of the service's packaged socket units.
func (s Service) Sockets() []string {
	return []string{s.withInstance("kvd") + ".socket", s.withInstance("kvd-peer") + ".socket"}
}

func (s Service) withInstance(prefix string) string {
	if s.instance == "" {
		return prefix
	}
	return prefix + "@" + s.instance
}

func (s Service) configFile() string {
	return filepath.Join(filepath.Dir(config.DefaultFile), cmp.Or(s.instance, "kvd")+".toml")
}

// Systemctl runs systemctl and returns its standard output. The error includes what it printed.
func Systemctl(ctx context.Context, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, "systemctl", args...)
	cmd.WaitDelay = time.Second // Its child processes may keep the output open.
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		printed := cmp.Or(strings.TrimSpace(stderr.String()), strings.TrimSpace(string(out)), "no output")
		return string(out), fmt.Errorf("systemctl %s: %w\n%s", strings.Join(args, " "), err, printed)
	}
	return string(out), nil
}

// Properties holds the properties of a unit. Some, such as Listen, have several values.
type Properties map[string][]string

// Get returns the values of a property, separated by spaces.
func (p Properties) Get(name string) string { return strings.Join(p[name], " ") }

// Show returns the named properties of a unit as systemd has loaded it.
func Show(ctx context.Context, unit string, names ...string) (Properties, error) {
	args := []string{"show", "--property=" + strings.Join(names, ",")}
	if strings.HasPrefix(unit, "-") { // the root slice
		args = append(args, "--")
	}
	out, err := Systemctl(ctx, append(args, unit)...)
	p := Properties{}
	for line := range strings.Lines(out) {
		if name, value, ok := strings.Cut(strings.TrimSpace(line), "="); ok {
			p[name] = append(p[name], value)
		}
	}
	return p, err
}
