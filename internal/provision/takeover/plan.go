package takeover

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"kvd/internal/base/bounded"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/provision/units"
	"kvd/internal/replica/peer"
	"kvd/internal/storage/datadir"
)

const maxScriptBytes = 1 << 20

// plan is the result of inspecting a running etcd.
type plan struct {
	etcd    process
	unit    units.Properties // of etcd's unit
	config  *config.Config   // etcd's settings, with its data directory
	service service
	record  *record
	cluster *clusterClient // open only during observeEtcd
	// versions are those of the members that have responded.
	versions []peer.Versions
	// laxMembers names the other members whose etcd skips permission checks in transactions. It is
	// empty in an offline migration.
	laxMembers []string
	// acceptsMix is true if the administrator has accepted the risk of those members, or if kvd already
	// runs beside them. In that case, only completing the migration ends the risk.
	acceptsMix  bool
	authEnabled bool
	// databaseBytes includes free pages.
	databaseBytes int64
	notes         []string
	problems      error // the probes that have failed
}

// observeEtcd inspects the host and the cluster. If it cannot finish, the error joins every problem that it
// has found. recent may be nil; see checkCopy.
func (c command) observeEtcd(ctx context.Context, recent *plan) (*plan, error) {
	etcd, err := findEtcd("/proc", c.Unit)
	if err != nil {
		return nil, err
	}
	c.Printf("Checking %s (process %s), this host and the cluster.", etcd.unit, etcd.pid)
	p := &plan{etcd: etcd, record: &record{Format: recordFormat, Offline: c.Offline, Unit: etcd.unit}}
	problems := p.inspectUnits(ctx)
	text, err := p.importSettings()
	if p.config == nil {
		return nil, errors.Join(append(problems, err)...)
	}
	if paths := p.config.Paths(); !etcd.hasOpen(paths) {
		return nil, errors.Join(append(problems, err, fmt.Errorf("etcd's settings name %s and %s, but its process has other data open; "+
			"if its configuration has been edited since it started, undo the edit, or complete that change first",
			paths.Database, paths.Log))...)
	}
	problems = append(problems, err, p.resolveLinks())
	problems = append(problems, p.planService(ctx, c.AcceptPurgeRisk))
	if p.service.account.User != nil {
		p.planFiles(text)
		problems = append(problems, p.checkAsService(ctx))
	}
	problems = append(problems, checkSnapshotSpace(p.config.Paths()))
	p.cluster, err = openCluster(p.config, c.Credentials)
	if err != nil {
		return nil, errors.Join(append(problems, err)...)
	}
	defer p.cluster.close()
	p.problems = errors.Join(append(problems, p.inspectCluster(ctx, c))...)
	if p.problems == nil {
		p.problems = p.checkCopy(ctx, c, recent)
	}
	return p, nil
}

// decideTakeover returns the plan, or every reason against it. It is pure. A full database is no such
// reason, because kvd does not count its free pages.
func decideTakeover(observed *plan) (*plan, error) {
	p := *observed
	p.notes = slices.Clone(p.notes)
	if checkQuota(p.databaseBytes, p.config.Store.QuotaBytes) != nil {
		p.note("The database fills etcd's quota. Before a rollback, you will have to defragment it or raise that quota.")
	}
	mixed := p.checkMix()
	return &p, errors.Join(p.problems, mixed)
}

// covers reports whether the approval of p also holds for the current plan. Notes may disappear as other
// hosts switch to kvd.
func (p *plan) covers(current *plan) bool {
	was, now := p.record, current.record
	isSameEtcd := was.Unit == now.Unit && was.EtcdVersion == now.EtcdVersion && p.etcd.uid == current.etcd.uid
	hasSameSettings := was.EtcdDataDir == now.EtcdDataDir && was.EtcdConfig == now.EtcdConfig
	hasNewNote := slices.ContainsFunc(current.notes, func(note string) bool { return !slices.Contains(p.notes, note) })
	return isSameEtcd && hasSameSettings && sameMembers(was.Members, now.Members) && !hasNewNote
}

// inspectUnits checks that kvd's unit is unused and that etcd's unit can be replaced.
func (p *plan) inspectUnits(ctx context.Context) (problems []error) {
	reject := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	own, err := units.Show(ctx, kvdUnit, "LoadState")
	switch {
	case err != nil:
		return []error{err}
	case own.Get("LoadState") != "loaded":
		reject("%s is %s; install kvd's package, and unmask the unit if it is masked", kvdUnit, own.Get("LoadState"))
	case isRunning(ctx, kvdUnit):
		reject(`%s is already running; if it is not needed, run "systemctl disable --now kvd"`, kvdUnit)
	}
	p.unit, err = units.Show(ctx, p.etcd.unit, "FragmentPath", "Transient", "BoundBy", "After", "EnvironmentFiles",
		"ExecStartPre", "RuntimeDirectory", "DropInPaths", "ExecStart", "IPAddressAllow", "IPAddressDeny")
	if err != nil {
		return append(problems, err)
	}
	if p.unit.Get("Transient") == "yes" {
		reject("%s is a transient unit, which disappears when it stops, so etcd could not be put back; "+
			"run etcd from a unit file", p.etcd.unit)
	}
	for bound := range strings.FieldsSeq(p.unit.Get("BoundBy")) {
		reject(`%s has BindsTo=%s, so it would stop together with etcd; `+
			`change that to Requires=, and run "systemctl daemon-reload"`, bound, p.etcd.unit)
	}
	for path := range strings.FieldsSeq(p.unit.Get("DropInPaths")) {
		if text, err := bounded.ReadFile(path); err == nil && overridesPlaceholder(filepath.Base(path), string(text)) {
			reject(`%s would override the placeholder that keeps etcd from starting; `+
				`give it a name that sorts before %s, and run "systemctl daemon-reload"`, path, dropInName)
		}
	}
	if p.unit.Get("ExecStartPre") != "" {
		p.note("The ExecStartPre= commands of %s will no longer run.", p.etcd.unit)
	}
	p.record.EtcdNeeds = []string{p.etcd.binary, p.unit.Get("FragmentPath")}
	// A unit file at either of the first two paths would override etcd's. Record those paths even
	// if no file exists there, so that a rollback detects one that was added later.
	unitFiles := []string{
		filepath.Join(unitDir, p.etcd.unit),
		filepath.Join("/run/systemd/system", p.etcd.unit),
		p.unit.Get("FragmentPath"),
	}
	for _, path := range append(unitFiles, strings.Fields(p.unit.Get("DropInPaths"))...) {
		if !slices.Contains(p.record.EtcdSettings, path) && path != fallbackUnitPath(p.etcd.unit) {
			p.record.EtcdSettings = append(p.record.EtcdSettings, path)
		}
	}
	p.record.EtcdSettings = append(p.record.EtcdSettings, scriptsIn(p.unit.Get("ExecStart"))...)
	for _, value := range p.unit["EnvironmentFiles"] {
		file, _, _ := strings.Cut(value, " (ignore_errors=")
		p.record.EtcdSettings = append(p.record.EtcdSettings, file)
	}
	return problems
}

// scriptsIn returns the wrapper scripts that a command line names.
func scriptsIn(command string) (scripts []string) {
	for word := range strings.FieldsSeq(command) {
		path := strings.TrimPrefix(word, "argv[]=")
		if info, err := os.Stat(path); err != nil || !filepath.IsAbs(path) || !info.Mode().IsRegular() || info.Size() > maxScriptBytes {
			continue
		}
		if text, err := bounded.ReadFile(path); err == nil && (bytes.HasPrefix(text, []byte("#!")) || filepath.Ext(path) == ".sh") {
			scripts = append(scripts, path)
		}
	}
	return scripts
}

// importSettings converts etcd's settings to the text of a kvd.toml. It sets p.config unless kvd
// cannot load that text.
func (p *plan) importSettings() (string, error) {
	source := config.EtcdProcess{Source: "the process of " + p.etcd.unit, Args: p.etcd.args, Environ: p.etcd.environ, Dir: p.etcd.dir}
	imported, err := config.ImportProcess(source, func(name string) ([]byte, error) {
		p.record.EtcdSettings = append(p.record.EtcdSettings, name)
		return bounded.ReadConfig(name)
	})
	if err != nil {
		return "", fmt.Errorf("read etcd's settings: %w", err)
	}
	var problems []error
	for _, fault := range imported.Errors {
		problems = append(problems, fmt.Errorf("etcd's settings: %w", fault))
	}
	for _, lost := range imported.Lost {
		p.note("Not carried over: %s.", lost)
		if strings.Contains(lost, "enable-v2") || strings.Contains(lost, "ENABLE_V2") {
			p.note("kvd has no v2 API. If that API is enabled, one v2 write through any etcd member stops every kvd member. " +
				"Switch all clients to v3, and restart etcd without enable-v2 first.")
		}
	}
	if dropIns, _ := filepath.Glob(config.DropInDir(config.DefaultFile) + "/*.toml"); dropIns != nil { // The pattern is valid.
		problems = append(problems, fmt.Errorf("kvd would add %s to etcd's settings; move that away first", strings.Join(dropIns, ", ")))
	}
	p.config, _ = loadConfig(imported.Text) // imported.Faults already includes any error from loading.
	if p.config != nil && p.config.Unsafe.ForceNewCluster {
		problems = append(problems, errors.New("etcd runs with force-new-cluster, "+
			"so its next start would remove the other members; remove that setting and restart etcd"))
	}
	return imported.Text, errors.Join(problems...)
}

// resolveLinks replaces the data and WAL directories with their real paths, because a purge of etcd's
// package may delete a link that leads to them.
func (p *plan) resolveLinks() error {
	p.record.EtcdLinks = map[string]string{}
	for _, dir := range []*string{&p.config.Member.DataDir, &p.config.Member.WALDir} {
		if *dir == "" {
			continue
		}
		resolved, err := datadir.RealPath(*dir)
		if err != nil {
			return err
		}
		if resolved != filepath.Clean(*dir) {
			p.record.EtcdLinks[*dir] = resolved
			p.record.EtcdDirs = append(p.record.EtcdDirs, ownedDirs(filepath.Dir(*dir), p.etcd.uid)...)
		}
		p.record.EtcdDirs = append(p.record.EtcdDirs, ownedDirs(resolved, p.etcd.uid)...)
		*dir = resolved
	}
	return nil
}

// planService decides where the data goes and what kvd's service may access.
func (p *plan) planService(ctx context.Context, acceptPurgeRisk bool) (err error) {
	r := p.record
	s := &p.service
	paths := p.config.Paths()
	r.EtcdDataDir = filepath.Clean(paths.Data)
	r.DataDir = r.EtcdDataDir
	s.writable = dataDirs(paths)
	var problems []error
	if r.EtcdDataDir != kvdDataDir && canMove(p.config, kvdDataDir) {
		r.DataDir = kvdDataDir
		s.writable = nil
		if p.config.Member.WALDir != "" {
			s.writable = []string{paths.Log}
		}
	}
	if kind, _ := datadir.Identify(kvdDataDir); kind != datadir.Empty && r.EtcdDataDir != kvdDataDir {
		problems = append(problems, fmt.Errorf("%s contains the data of an earlier kvd; move its contents elsewhere", kvdDataDir))
	}
	s.readable = p.config.Files()
	if atRisk := slices.DeleteFunc(slices.Concat(s.writable, s.readable), survivesPurge); len(atRisk) > 0 && canBePurged(ctx) {
		p.note("Never purge the etcd-server package: that would delete %s.", strings.Join(atRisk, ", "))
		if !acceptPurgeRisk {
			problems = append(problems, fmt.Errorf("%s cannot be moved automatically, "+
				"and a purge of the etcd-server package would delete everything in %s; "+
				"move it or mount its disk elsewhere and restart etcd, "+
				"or use --accept-purge-risk and never purge that package", strings.Join(atRisk, ", "), purgedDir))
		}
	}
	runtimeDirs := append(strings.Fields(p.unit.Get("RuntimeDirectory")), "credentials")
	for _, file := range s.readable {
		if slices.Contains(p.config.Log.Outputs, file) {
			s.writable = append(s.writable, filepath.Dir(file))
		}
		if slices.ContainsFunc(runtimeDirs, func(dir string) bool { return within("/run/"+dir, file) }) {
			problems = append(problems, fmt.Errorf("%s exists only while %s runs; give etcd a permanent path and restart it",
				file, p.etcd.unit))
		}
	}
	for unit := range strings.FieldsSeq(p.unit.Get("After")) {
		if !strings.HasPrefix(unit, "systemd-") && slices.Contains([]string{".service", ".mount"}, filepath.Ext(unit)) {
			s.after = append(s.after, unit)
		}
	}
	s.allowed = strings.Fields(p.unit.Get("IPAddressAllow"))
	s.denied = strings.Fields(p.unit.Get("IPAddressDeny"))
	listen := p.config.Listen
	s.bindsLowPort = slices.ContainsFunc(slices.Concat(listen.Client, listen.ClientHTTP, listen.Peer, listen.Metrics), hasLowPort)
	s.account, err = p.etcd.account()
	return errors.Join(append(problems, err)...)
}

// hasLowPort reports whether listening on a URL takes a privilege.
func hasLowPort(u url.URL) bool {
	port, _ := strconv.Atoi(u.Port()) // It is 0 for a Unix socket.
	return port > 0 && port < 1024 && !strings.HasPrefix(u.Scheme, "unix")
}

// planFiles adds the files to install to the record. text is the imported configuration.
func (p *plan) planFiles(text string) {
	settings := []config.Setting{{Name: "data-dir", Value: p.record.DataDir}}
	if dir := p.config.Member.WALDir; dir != "" {
		settings = append(settings, config.Setting{Name: "wal-dir", Value: dir})
	}
	if plaintext := daemon.PlaintextURLs(p.config.Listen); len(plaintext) > 0 {
		settings = append(settings, config.Setting{Name: "allow-insecure-listen", Value: "true"})
		p.note("Like etcd, kvd will accept unencrypted connections on %s.", strings.Join(plaintext, ", "))
	}
	p.record.Files = p.service.files(p.etcd.unit)
	p.record.Files[config.DefaultFile] = string(config.Edit([]byte(text), `Set by "kvd takeover".`, settings))
	p.record.EtcdConfig = p.record.Files[config.DefaultFile]
}

// checkAsService checks the data, the keys and the ports with the user and the sandbox that kvd's
// service will have. The data is still in etcd's directory.
func (p *plan) checkAsService(ctx context.Context) error {
	file := filepath.Join(runtimeDir, "kvd.toml")
	text := config.Edit([]byte(p.record.Files[config.DefaultFile]), "", []config.Setting{{Name: "data-dir", Value: p.record.EtcdDataDir}})
	if err := installFile(file, string(text)); err != nil {
		return err
	}
	defer os.Remove(file) //nolint:errcheck // /run is emptied by the next boot
	binary, err := os.Executable()
	if err != nil {
		return err
	}
	inPlace := p.service
	inPlace.writable = slices.Concat(inPlace.writable, dataDirs(p.config.Paths()))
	// Clear StateDirectory= and RuntimeDirectory=. Otherwise systemd would make etcd's user the
	// owner of those directories, and a dry run must not change them.
	output, err := units.Service{}.CheckWith(ctx, fmt.Sprintf("%sStateDirectory=\nRuntimeDirectory=\n"+
		"ExecStart=%s --config-file=%s\n", inPlace.dropIn(), binary, file))
	if !errors.Is(err, units.ErrRejected) {
		return err
	}
	isWarning := func(line string) bool { return strings.HasPrefix(line, "warning:") }
	lines := slices.DeleteFunc(strings.Split(strings.TrimSpace(output), "\n"), isWarning)
	return fmt.Errorf("kvd would not start with etcd's settings as the user %s:\n    %s",
		p.service.account.Username, strings.Join(lines, "\n    "))
}

func (p *plan) note(format string, args ...any) {
	p.notes = append(p.notes, fmt.Sprintf(format, args...))
}

// show prints the plan.
func (p *plan) show(c Console) {
	r := p.record
	steps := []string{
		"Save a snapshot to " + snapshotPath + ".",
		"Take the cluster's restart lock, move leadership away, and stop " + r.Unit + ".",
	}
	if r.Offline {
		steps = []string{"Stop " + r.Unit + ". The cluster is unavailable until a quorum of members runs kvd.", steps[0]}
	}
	if r.DataDir != r.EtcdDataDir {
		steps = append(steps, fmt.Sprintf("Move the data from %s to %s.", r.EtcdDataDir, r.DataDir))
	}
	steps = append(steps,
		fmt.Sprintf("Replace %s with etcd's settings.", config.DefaultFile),
		fmt.Sprintf("Turn %s into a placeholder that starts kvd, for the units that depend on it.", r.Unit),
		fmt.Sprintf("Start %s as the user %s, with the data in %s.", kvdUnit, p.service.account.Username, r.DataDir))
	if !r.Offline {
		steps = append(steps, "Compare the data with the other members. If anything fails, put etcd back.")
	}
	c.Printf("\nPlan for member %s, which runs etcd %s:", p.config.Member.Name, r.EtcdVersion)
	for i, step := range steps {
		c.Printf("  %d. %s", i+1, step)
	}
	if len(p.notes) > 0 {
		c.Printf("Notes:\n  - %s", strings.Join(p.notes, "\n  - "))
	}
	c.Printf("")
}
