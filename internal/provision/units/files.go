package units

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/sys/mountinfo"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/storage/vfs"
	"kvd/internal/systemd"
)

// These are the directories of unit files. This package reads unit files directly, because a
// generator cannot query systemd, and neither can the service's user on a host without D-Bus.
const (
	adminDir     = "/etc/systemd/system"
	runtimeDir   = "/run/systemd/system"
	generatorDir = "/run/systemd/generator"
)

// unitDirs returns the directories of unit files, highest priority first. It omits the generator
// directories.
func unitDirs() []string {
	return []string{adminDir, runtimeDir, "/usr/local/lib/systemd/system", "/usr/lib/systemd/system"}
}

// socketUnit holds the settings of a socket unit, excluding the generated drop-in.
type socketUnit struct {
	name    string
	service string   // the unit that it activates
	role    string   // its FileDescriptorName=
	listen  []string // canonical values of ListenStream=
	// overriddenIn is the last file in which the administrator sets ListenStream=. If it is
	// empty, the addresses are generated.
	overriddenIn string
}

// readSocket merges the files of a socket unit as systemd does.
func (s Service) readSocket(name string) socketUnit {
	u := socketUnit{name: name, service: strings.TrimSuffix(name, ".socket") + ".service"}
	for _, file := range s.unitFiles(name) {
		packaged := strings.HasPrefix(file, "/usr/") && filepath.Ext(file) == ".socket"
		s.applySocketFile(&u, file, packaged)
	}
	return u
}

// applySocketFile applies the settings of one file to a socket unit.
func (s Service) applySocketFile(u *socketUnit, file string, packaged bool) {
	_, instance, _ := strings.Cut(strings.TrimSuffix(u.name, ".socket"), "@")
	for _, setting := range s.settings(file) {
		value := strings.ReplaceAll(setting.Value, "%i", instance)
		switch setting.Section + "." + setting.Name {
		case "Socket.Service":
			u.service = value
		case "Socket.FileDescriptorName":
			u.role = value
		case "Socket.ListenStream":
			if value == "" {
				u.listen = nil
			} else {
				u.listen = append(u.listen, canonical(value))
			}
			if !packaged {
				u.overriddenIn = file
			}
		}
	}
}

// User returns the name of the user that the service runs as. It returns "" if the service is not
// installed or sets no user.
func (s Service) User() string { return s.userOf(s.unit()) }

func (s Service) userOf(unit string) (name string) {
	for _, setting := range s.settings(s.unitFiles(unit)...) {
		if setting.Section == "Service" && setting.Name == "User" {
			name = setting.Value
		}
	}
	return name
}

// settings returns the settings in unit files, in order.
func (s Service) settings(files ...string) (all []systemd.Setting) {
	for _, file := range files {
		text, _ := bounded.ReadFile(s.root + file) // systemd also ignores unreadable files.
		all = append(all, systemd.ParseUnit(string(text))...)
	}
	return all
}

// unitFiles returns a unit's file followed by its drop-ins, in the order in which systemd applies
// them. It omits the files that generators and systemd itself have written.
func (s Service) unitFiles(unit string) []string { return s.unitFilesIn(unitDirs(), unit) }

// declared returns the settings in all files of a unit, for a caller that cannot query systemd. Each
// setting has the values that follow its last empty assignment.
func (s Service) declared(unit string) Properties {
	dirs := slices.Concat([]string{adminDir + ".control", runtimeDir + ".control", "/run/systemd/transient"},
		unitDirs(), []string{"/lib/systemd/system", generatorDir})
	p := Properties{}
	for _, setting := range s.settings(s.unitFilesIn(dirs, unit)...) {
		if setting.Value == "" {
			delete(p, setting.Name)
		} else {
			p[setting.Name] = append(p[setting.Name], setting.Value)
		}
	}
	return p
}

func (s Service) unitFilesIn(dirs []string, unit string) (files []string) {
	names := []string{unit}
	if prefix, _, ok := strings.Cut(unit, "@"); ok {
		names = append(names, prefix+"@"+filepath.Ext(unit))
	}
	names = append(names, strings.TrimPrefix(filepath.Ext(unit), ".")) // service.d applies to every service.
	dropIns := map[string]string{}                                     // by base name
	for _, name := range names {
		for _, dir := range dirs {
			if files == nil && vfs.Exists(s.root+filepath.Join(dir, name)) {
				files = []string{filepath.Join(dir, name)}
			}
			for _, base := range s.list(filepath.Join(dir, name+".d"), ".conf") {
				if dropIns[base] == "" {
					dropIns[base] = filepath.Join(dir, name+".d", base)
				}
			}
		}
	}
	for _, base := range slices.Sorted(maps.Keys(dropIns)) {
		files = append(files, dropIns[base])
	}
	return files
}

// extraSockets returns the socket units that the administrator has written for the service.
func (s Service) extraSockets() (all []socketUnit) {
	for _, name := range slices.Concat(s.list(adminDir, ".socket"), s.list(runtimeDir, ".socket")) {
		if u := s.readSocket(name); u.service == s.unit() && !slices.Contains(s.Sockets(), name) {
			all = append(all, u)
		}
	}
	return all
}

// socketUnits returns all socket units of the service, including those that are not in use.
func (s Service) socketUnits() (all []socketUnit) {
	for _, name := range s.Sockets() {
		all = append(all, s.readSocket(name))
	}
	return append(all, s.extraSockets()...)
}

// enabled reports whether "systemctl enable" has linked a socket unit.
func (s Service) enabled(socket string) bool {
	return slices.ContainsFunc([]string{adminDir, runtimeDir}, func(dir string) bool {
		return slices.Contains(s.list(filepath.Join(dir, "sockets.target.wants"), ".socket"), socket)
	})
}

// wantedUnits returns the units that are enabled, or that another unit pulls in.
func (s Service) wantedUnits() (names []string) {
	for _, dir := range unitDirs() {
		for _, name := range s.list(dir, "") {
			files := []string{filepath.Join(dir, name)}
			switch filepath.Ext(name) {
			case ".wants", ".requires", ".upholds":
				names = append(names, s.list(files[0], ".socket")...)
			case ".d":
				for _, base := range s.list(files[0], ".conf") {
					files = append(files, filepath.Join(dir, name, base))
				}
			}
			for _, setting := range s.settings(files...) {
				if slices.Contains([]string{"Wants", "Requires", "Requisite", "BindsTo", "Upholds", "Sockets"}, setting.Name) {
					names = append(names, strings.Fields(setting.Value)...)
				}
			}
		}
	}
	return names
}

// list returns the names in dir that end in suffix, or nil if dir does not exist.
func (s Service) list(dir, suffix string) (names []string) {
	entries, _ := os.ReadDir(s.root + dir)
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), suffix) {
			names = append(names, e.Name())
		}
	}
	return names
}

// outsideNetworkMount returns the parent of the mount point if dir is on a network file system, and otherwise dir. systemd
// looks up each path in ReadWritePaths= at every start, and would wait for a server that is down.
func outsideNetworkMount(dir string, mounts []*mountinfo.Info) string {
	for _, m := range mounts {
		isRemote := hasAnyPrefix(m.FSType, "nfs", "cifs", "smb", "ceph", "fuse", "autofs")
		if isRemote && strings.HasPrefix(dir+"/", m.Mountpoint+"/") && filepath.Dir(m.Mountpoint) != "/" {
			dir = filepath.Dir(m.Mountpoint)
		}
	}
	return dir
}

// AllowBackupDirs lets the service write to the backup directories that its host has adopted. It replaces
// the drop-in that an earlier call wrote.
func (s Service) AllowBackupDirs(ctx context.Context, dirs []string) error {
	text := "# Written by \"kvd cluster\" for the cluster's backup.\n[Service]\n"
	mounts, _ := mountinfo.GetMounts(nil) // Without them, the directories themselves are named.
	for _, dir := range dirs {
		dir = outsideNetworkMount(dir, mounts)
		text += "ReadWritePaths=" + strconv.Quote("-"+strings.ReplaceAll(dir, "%", "%%")) + "\n"
	}
	dropIns := filepath.Join(s.root+adminDir, s.unit()+".d")
	if err := os.MkdirAll(dropIns, 0o755); err != nil {
		return err
	}
	path := filepath.Join(dropIns, "restored-backup.conf")
	if err := atomicfile.Write(path, []byte(text), atomicfile.Options{Mode: 0o644}); err != nil {
		return fmt.Errorf("write the drop-in for the backup directory: %w", err)
	}
	_, err := Systemctl(ctx, "daemon-reload")
	return err
}
