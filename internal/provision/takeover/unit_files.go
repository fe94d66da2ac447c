package takeover

import (
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"kvd/internal/systemd"
)

const (
	kvdUnit  = "kvd.service"
	kvdGroup = "kvd"
	userUnit = "kvd-takeover-user.service"
	unitDir  = "/etc/systemd/system"
	// systemd reads drop-ins in the order of their names. These two names sort after the
	// administrator's drop-ins, and holdName sorts last.
	dropInName = "zz-kvd-takeover.conf"
	holdName   = "zz-kvd-takeover_hold.conf"

	fileHeader = "# Written by \"kvd takeover\". \"kvd takeover --rollback\" removes this file.\n"
)

func dropInPath(unit, name string) string { return filepath.Join(unitDir, unit+".d", name) }

// fallbackUnitPath returns a path for a unit file in a directory that systemd searches after
// unitDir, and that belongs to no package.
func fallbackUnitPath(unit string) string {
	return filepath.Join("/usr/local/lib/systemd/system", unit)
}

// service describes how kvd.service must run in order to use etcd's files.
type service struct {
	account  account
	after    []string // units that etcd was ordered after
	allowed  []string // IPAddressAllow= of etcd's unit
	denied   []string // IPAddressDeny= of etcd's unit
	readable []string // certificates, keys and log files
	writable []string // directories outside the packaged state directory

	bindsLowPort bool // it listens on a port below 1024
}

// files returns the files that make kvd.service run in place of etcd's unit, as a map from path to
// content.
func (s service) files(etcdUnit string) map[string]string {
	files := map[string]string{
		dropInPath(kvdUnit, dropInName):  fileHeader + s.dropIn(),
		dropInPath(etcdUnit, dropInName): fileHeader + placeholder,
		fallbackUnitPath(etcdUnit): fileHeader +
			"# It keeps the unit's name valid after etcd's package is removed. The settings are in a drop-in.\n" +
			"[Install]\nWantedBy=multi-user.target\n",
		"/etc/tmpfiles.d/kvd.conf": fileHeader +
			"# It overrides the packaged file, which would give /var/lib/kvd to the user kvd.\n",
	}
	if !s.account.isRoot() {
		files[filepath.Join(unitDir, userUnit)] = fileHeader + s.userUnit()
	}
	return files
}

// dropIn returns the drop-in for kvd.service.
func (s service) dropIn() string {
	var b strings.Builder
	set := func(name string, values ...string) {
		if len(values) > 0 {
			fmt.Fprintf(&b, "%s=%s\n", name, strings.Join(values, " "))
		}
	}
	b.WriteString("[Unit]\n")
	set("After", s.after...)
	set("RequiresMountsFor", quoted(s.writable)...)
	if !s.account.isRoot() {
		set("Wants", userUnit)
		set("After", userUnit)
	}
	b.WriteString("\n[Service]\n# kvd runs as etcd's user, so that it can read the keys even after they are renewed.\n")
	set("User", s.account.Username)
	for _, group := range s.account.groups {
		set("SupplementaryGroups", group.Name)
	}
	if s.account.isRoot() {
		set("CapabilityBoundingSet", "CAP_DAC_OVERRIDE") // for files that belong to other users
	}
	if s.bindsLowPort {
		set("CapabilityBoundingSet", "CAP_NET_BIND_SERVICE")
		set("AmbientCapabilities", "CAP_NET_BIND_SERVICE")
	}
	set("IPAddressAllow", s.allowed...)
	set("IPAddressDeny", s.denied...)
	set("ReadWritePaths", quoted(s.writable)...)
	isInHome := func(path string) bool { return within("/home", path) || within("/root", path) }
	if slices.ContainsFunc(slices.Concat(s.readable, s.writable), isInHome) {
		set("ProtectHome", "read-only")
	}
	return b.String()
}

// userUnit returns a unit that recreates etcd's user if it is missing.
func (s service) userUnit() string {
	group := s.account.groups[0]
	return fmt.Sprintf(`# A purge of etcd's package can delete the user that kvd runs as.
[Unit]
Description=kvd service user

[Service]
Type=oneshot
ExecStart=systemd-sysusers --inline "g %s %s" "u %s %s:%[1]s"
`, group.Name, group.Gid, s.account.Username, s.account.Uid)
}

// placeholder is the drop-in for etcd's unit. It starts no process, so the unit's other settings
// have no effect.
const placeholder = `# kvd.service has replaced this unit. It remains so that the units that depend on it
# still start, after kvd is ready.
[Unit]
Description=Placeholder for etcd, which kvd.service has replaced
Wants=kvd.service
After=kvd.service
# A stop or restart would reach the dependent units, but not kvd.
RefuseManualStop=yes
# Like kvd.service, do not delay the boot while waiting for quorum.
DefaultDependencies=no
Conflicts=shutdown.target
Before=shutdown.target
ConditionPathExists=
AssertPathExists=

[Service]
Type=oneshot
RemainAfterExit=yes
Restart=no
ExecCondition=
ExecStartPre=
ExecStart=
ExecStartPost=
ExecReload=
ExecStop=
ExecStopPost=
# systemd requires at least one command.
ExecStop=-/bin/true
`

// overridesPlaceholder reports whether a drop-in of etcd's unit would make the placeholder start etcd, or
// make it invalid.
func overridesPlaceholder(name, text string) bool {
	for _, s := range systemd.ParseUnit(text) {
		conflicts := s.Name == "ExecStart" || s.Name == "Type" || s.Name == "Restart" && s.Value == "always"
		if conflicts && name > dropInName {
			return true
		}
	}
	return false
}

// hold returns a drop-in that keeps a unit from starting for as long as the file at path exists.
func hold(path string) string {
	return `# "kvd takeover" is switching this member. If it was interrupted, run it again.
[Unit]
RefuseManualStop=no
ConditionPathExists=!` + strings.ReplaceAll(path, "%", "%%") + "\n"
}

// quoted formats paths for a unit file.
func quoted(paths []string) (words []string) {
	for _, path := range paths {
		words = append(words, strconv.Quote(strings.ReplaceAll(path, "%", "%%")))
	}
	return words
}

// within reports whether path is dir or lies below it.
func within(dir, path string) bool { return path == dir || strings.HasPrefix(path, dir+"/") }
