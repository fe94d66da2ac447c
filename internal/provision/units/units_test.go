package units

import (
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"kvd/internal/config"
	"kvd/internal/testkit"
)

// newRoot returns a file system with the packaged socket units, enabled, and more files.
func newRoot(t *testing.T, files map[string]string) string {
	t.Helper()
	root := t.TempDir()
	write := func(path, text string) {
		testkit.Must(t, os.MkdirAll(filepath.Dir(root+path), 0o755))
		testkit.Must(t, os.WriteFile(root+path, []byte(text), 0o644))
	}
	for _, name := range []string{"kvd.socket", "kvd-peer.socket", "kvd@.socket", "kvd-peer@.socket"} {
		write("/usr/lib/systemd/system/"+name, testkit.Read(t, "../../../systemd/"+name))
		write(adminDir+"/sockets.target.wants/"+name, "")
	}
	for path, text := range files {
		write(path, text)
	}
	return root
}

// generated returns the values of ListenStream= in a generated drop-in, with "|" for a reset.
func generated(t *testing.T, root, socket string) string {
	t.Helper()
	text := testkit.Read(t, filepath.Join(root, generatorDir, socket+".d", dropIn))
	testkit.Contains(t, text, "FreeBind=yes")
	var all []string
	for line := range strings.Lines(text) {
		if value, ok := strings.CutPrefix(line, "ListenStream="); ok {
			all = append(all, strings.TrimSpace(value))
		}
	}
	return strings.Join(all, "|")
}

const (
	mainFile    = config.DefaultFile
	ownDropIn   = adminDir + "/kvd.socket.d/address.conf"
	realAddress = `listen-client-urls = "https://10.0.0.1:2379"` + "\n"
)

func TestSocketsAreGeneratedFromTheConfiguration(t *testing.T) {
	for name, c := range map[string]struct {
		files        map[string]string
		socket, want string
	}{
		"default":      {map[string]string{mainFile: ""}, "kvd.socket", "|127.0.0.1:2379"},
		"default peer": {map[string]string{mainFile: ""}, "kvd-peer.socket", "|127.0.0.1:2380"},
		"all client-side options": {map[string]string{mainFile: realAddress + `listen-client-http-urls = "http://0.0.0.0:2381"
listen-metrics-urls = "http://[fd00::1]:2382"
listen-ui-urls = "http://localhost:2383"`}, "kvd.socket", "|10.0.0.1:2379|2381|[fd00::1]:2382|127.0.0.1:2383"},
		"two schemes on one port": {map[string]string{mainFile: `listen-client-urls = "https://[::]:2379,http://0.0.0.0:2379"`}, "kvd.socket", "|2379"},
		"what kvd opens itself": {
			map[string]string{mainFile: `listen-client-urls = "unix:///run/kvd/c,http://127.0.0.1:0,http://[fe80::1%25eth0]:2379,http://127.0.0.1:1"`},
			"kvd.socket", "|127.0.0.1:1",
		},
		"error in another option":  {map[string]string{mainFile: realAddress + "no-such-option = 1"}, "kvd.socket", "|10.0.0.1:2379"},
		"byte order mark and CRLF": {map[string]string{mainFile: "\ufeff" + strings.ReplaceAll(realAddress, "\n", "\r\n")}, "kvd.socket", "|10.0.0.1:2379"},
		"instance":                 {map[string]string{"/etc/kvd/east.toml": realAddress}, "kvd@east.socket", "|10.0.0.1:2379"},
		"kvd.toml.d":               {map[string]string{mainFile: "", mainFile + ".d/cluster.toml": realAddress}, "kvd.socket", "|10.0.0.1:2379"},
		"drop-in with addresses":   {map[string]string{mainFile: realAddress, ownDropIn: "[Socket]\nListenStream=10.0.0.1:2379\n"}, "kvd.socket", ""},
		"drop-in without":          {map[string]string{mainFile: realAddress, ownDropIn: "[Socket]\nBacklog=9\n"}, "kvd.socket", "|10.0.0.1:2379"},
		"replaced unit":            {map[string]string{mainFile: realAddress, adminDir + "/kvd.socket": "[Socket]\nListenStream=10.0.0.1:2379\n"}, "kvd.socket", ""},
		"another unit has the port": {map[string]string{
			mainFile:                    realAddress + `listen-metrics-urls = "http://0.0.0.0:2381"`,
			adminDir + "/scrape.socket": "[Socket]\nListenStream=[::]:2381\nFileDescriptorName=metrics\nService=kvd.service\n",
		}, "kvd.socket", "|10.0.0.1:2379"},
	} {
		t.Run(name, func(t *testing.T) {
			root := newRoot(t, c.files)
			testkit.Must(t, generate(root, root+generatorDir, "/usr/bin/kvd"))
			if got := generated(t, root, c.socket); got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestInvalidFileDoesNotAffectOtherServices(t *testing.T) {
	root := newRoot(t, map[string]string{"/etc/kvd/a.toml": "name = ", "/etc/kvd/kvd copy.toml": "", mainFile: realAddress})
	if err := generate(root, root+generatorDir, "/usr/bin/kvd"); err == nil || !strings.Contains(err.Error(), "/etc/kvd/a.toml") {
		t.Errorf("got %v", err)
	}
	if got := generated(t, root, "kvd.socket"); got != "|10.0.0.1:2379" {
		t.Errorf("got %q", got)
	}
}

func TestSocketMismatchReportsBothAddressesAndRemedy(t *testing.T) {
	const moved = "[Socket]\nListenStream=\nListenStream=10.0.0.2:2379\n"
	for name, c := range map[string]struct {
		files map[string]string
		want  []string
	}{
		"generated":           {map[string]string{mainFile: realAddress}, nil},
		"agreeing drop-in":    {map[string]string{mainFile: `listen-client-urls = "http://10.0.0.2:2379"`, ownDropIn: moved}, nil},
		"option unset":        {map[string]string{ownDropIn: moved}, nil},
		"default with a cert": {map[string]string{mainFile: `cert-file = "c"`}, nil},
		"another address":     {map[string]string{mainFile: realAddress, ownDropIn: moved}, []string{ownDropIn, "10.0.0.2:2379", "https://10.0.0.1:2379", "systemctl revert kvd.socket"}},
		"bypassed client TLS": {map[string]string{mainFile: `cert-file = "c"`, ownDropIn: moved}, []string{"without TLS", `listen-client-urls = "https://10.0.0.2:2379"`}},
		"bypassed peer TLS": {
			map[string]string{mainFile: "peer-auto-tls = true", adminDir + "/kvd-peer.socket.d/a.conf": "[Socket]\nListenStream=10.0.0.2:2380\n"},
			[]string{"without TLS", "listen-peer-urls"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := Service{root: newRoot(t, c.files)}
			errs := s.CheckSockets(t.Context(), testkit.Value(s.loadFile())(t), nil)
			if len(errs) != min(len(c.want), 1) {
				t.Fatalf("got %v", errs)
			}
			testkit.Contains(t, errs.Error(), c.want...)
		})
	}
}

func TestCheckUnitCopiesEnvironmentButNotLifecycle(t *testing.T) {
	definition := testkit.Read(t, "../../../systemd/kvd@.service") + "\n# drop-in\n[Service]\nEnvironment=A=%n B=%d/%%i\nExecStartPre=/bin/false\nMemoryMax=1G\n" +
		"LogsDirectory=gone\nLogsDirectory=\nLogsDirectory=b a:link\n"
	text := testkit.Value(Service{instance: "east"}.checkUnit(definition, "system.slice", "/run/out"))(t)
	testkit.Contains(t, text, "User=kvd\n", "Environment=A=kvd@east.service B=%d/%%i\n", "MemoryMax=1G\n", "ProtectSystem=strict\n",
		"ExecStart=/usr/bin/kvd systemd check kvd@east --config-file=/etc/kvd/east.toml\n",
		"Environment=RUNTIME_DIRECTORY=/run/kvd-east\n", "ReadWritePaths=-/run/kvd-east\n", "/var/lib/kvd/east\n", "LOGS_DIRECTORY=/var/log/a:/var/log/b\n")
	for _, setting := range []string{"ExecStartPre", "ExecStopPost", "Restart=", "Type=notify", "Wants=", "WantedBy", "Directory="} {
		if strings.Contains(text, setting) {
			t.Errorf("%s is in\n%s", setting, text)
		}
	}
}

// serviceDropIn runs the generator on a host without enabled sockets, and returns a service's drop-in.
func serviceDropIn(t *testing.T, unit string, files map[string]string) string {
	t.Helper()
	root := newRoot(t, map[string]string{
		"/etc/kvd/east.toml":                          "",
		"/usr/lib/systemd/system/kvd.service":         testkit.Read(t, "../../../systemd/kvd.service"),
		"/usr/lib/systemd/system/kvd@.service":        testkit.Read(t, "../../../systemd/kvd@.service"),
		"/usr/lib/systemd/system/kvd-sockets.service": testkit.Read(t, "../../../systemd/kvd-sockets.service"),
	})
	testkit.Must(t, os.RemoveAll(root+adminDir))
	for path, text := range files {
		testkit.Must(t, os.MkdirAll(filepath.Dir(root+path), 0o755))
		testkit.Must(t, os.WriteFile(root+path, []byte(text), 0o644))
	}
	testkit.Must(t, generate(root, root+generatorDir, "/usr/bin/kvd"))
	text, _ := os.ReadFile(filepath.Join(root, generatorDir, unit+".d", dropIn))
	return string(text)
}

func TestOnlyServiceWithSocketUnitsGetsHooks(t *testing.T) {
	const hook = "ExecStopPost=-/usr/bin/kvd systemd after-stop %n\n"
	for name, c := range map[string]struct{ file, text, service string }{
		"no sockets":       {"app.service", "[Unit]\nWants=kvd.service\nAfter=kvd.socket\n", ""},
		"enabled":          {"sockets.target.wants/kvd-peer.socket", "", "kvd.service"},
		"enabled instance": {"sockets.target.wants/kvd@east.socket", "", "kvd@east.service"},
		"required":         {"app.service", "[Unit]\nRequires=a.service kvd.socket\n", "kvd.service"},
		"in a template":    {"kvd@.service.d/a.conf", "[Unit]\nRequires=kvd@%i.socket\n", "kvd@east.service"},
		"own socket unit":  {"scrape.socket", "[Socket]\nListenStream=2381\nService=kvd.service\n", "kvd.service"},
	} {
		t.Run(name, func(t *testing.T) {
			for service, helper := range map[string]string{"kvd.service": "kvd-sockets", "kvd@east.service": "kvd-sockets@east"} {
				text := serviceDropIn(t, service, map[string]string{adminDir + "/" + c.file: c.text})
				if service == c.service {
					testkit.Contains(t, text, hook, "Wants="+helper+".service\n", "After="+helper+".service\n")
				} else if text != "" {
					t.Errorf("%s got\n%s", service, text)
				}
			}
		})
	}
}

func TestCopyOfOlderUnitGetsRestartSocketAndLosesRootHook(t *testing.T) {
	text := serviceDropIn(t, "kvd@east.service", map[string]string{
		adminDir + "/kvd@.service": "[Service]\nExecStopPost=-+/usr/bin/kvd systemd after-stop %n\nExecStopPost=/bin/own\n",
	})
	testkit.Contains(t, text, "Wants=kvd-restart.socket\n", "After=kvd-restart.socket\n")
	if !strings.HasSuffix(text, "\nExecStopPost=\nExecStopPost=/bin/own\n") {
		t.Errorf("got\n%s", text)
	}
}

func TestOnlyAnotherUserGetsTheGroupAndOnlyIfItExists(t *testing.T) {
	const withGroup, withoutGroup = "kvd:x:9:\nkvd-restart:x:8:\n", "kvd:x:9:\nold-kvd-restart:x:8:\n"
	for _, c := range []struct{ groups, unit, user, want string }{
		{withGroup, "kvd.service", "kvd", ""},
		{withGroup, "kvd.service", "etcd", "kvd.service.d"},
		{withGroup, "kvd@.service", "etcd", "kvd@.service.d"},
		{withGroup, "kvd@east.service", "etcd", "kvd@east.service.d"},
		{withGroup, "kvd-backup.service", "etcd", ""},
		{withoutGroup, "kvd.service", "etcd", ""},
	} {
		root := newRoot(t, map[string]string{
			"/etc/group":                          c.groups,
			adminDir + "/" + c.unit + ".d/a.conf": "[Service]\nUser=" + c.user + "\n",
		})
		testkit.Must(t, generate(root, root+generatorDir, "/usr/bin/kvd"))
		got := ""
		for _, path := range testkit.Value(filepath.Glob(root + generatorDir + "/*/" + groupDropIn))(t) {
			got += filepath.Base(filepath.Dir(path))
		}
		if got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestSocketsNeedTheMountsOfTheirService(t *testing.T) {
	text := serviceDropIn(t, "kvd@east.socket", map[string]string{
		adminDir + "/kvd@east.service.d/a.conf": "[Unit]\nRequiresMountsFor=/data\nRequires=wal.mount other.service\n",
	})
	testkit.Contains(t, text, "RequiresMountsFor=/data\n", "RequiresMountsFor=/var/lib/kvd/%i\n", "Requires=wal.mount\nAfter=wal.mount\n")
	if strings.Contains(text, "other.service") {
		t.Errorf("got\n%s", text)
	}
}

func TestSocketIsRejectedOnlyIfItAdmitsExcludedClients(t *testing.T) {
	const (
		accepted, warned, rejected = "accepted", "warned", "rejected"

		list = "IPAddressDeny=any\nIPAddressAllow=localhost 10.0.0.0/8\n"
	)
	for name, c := range map[string]struct{ listen, service, socket, slice, want string }{
		"no list":                     {"2379", "IPAddressAllow=10.0.0.0/8", "", "", accepted},
		"a list":                      {"10.0.0.1:2379", list, "", "", rejected},
		"only localhost":              {"2379", "IPAddressDeny=any\nIPAddressAllow=localhost", "", "", rejected},
		"one denied host":             {"2379", "IPAddressDeny=192.0.2.7", "", "", rejected},
		"the upper half of a range":   {"2379", "IPAddressDeny=10.0.0.0/8\nIPAddressAllow=10.0.0.0/9", "", "", rejected},
		"allowed again":               {"2379", "IPAddressDeny=10.0.0.0/8\nIPAddressAllow=10.0.0.0/9 10.128.0.0/9", "", "", accepted},
		"a list that is reset":        {"2379", list + "IPAddressDeny=", "", "", accepted},
		"the list of a parent slice":  {"2379", "Slice=closed-kvd.slice", "", "", rejected},
		"the list of a shared slice":  {"2379", "", "", list, accepted},
		"beyond a shared slice":       {"2379", list, "", "IPAddressDeny=192.0.2.0/24", rejected},
		"the same list":               {"2379", list, list, "", accepted},
		"a wider list of its own":     {"2379", list, list + "IPAddressAllow=192.0.2.0/24", "", warned},
		"a list that allows all":      {"2379", list, "IPAddressAllow=any", "", warned},
		"the IPv4 wildcard":           {"0.0.0.0:2379", "IPAddressDeny=::/0", "", "", accepted},
		"an ineffective list":         {"2379", list, "IPAddressAllow=10.0.0.0/8", "", rejected},
		"a list without clients":      {"2379", list, "IPAddressDeny=multicast", "", rejected},
		"loopback":                    {"127.0.0.1:2379", list + "RestrictNetworkInterfaces=lo", "", "", accepted},
		"loopback and another":        {"[::1]:2379", list, "ListenStream=[fd00::1]:2379", "", rejected},
		"a Unix socket":               {"/run/a.sock", list, "", "", accepted},
		"another family":              {"10.0.0.1:2379", "IPAddressDeny=::/0", "", "", accepted},
		"multicast and link-local":    {"2379", "IPAddressDeny=multicast link-local", "", "", accepted},
		"a link-local socket":         {"169.254.1.1:2379", "IPAddressDeny=169.254.2.0/24", "", "", rejected},
		"a private network":           {"2379", "PrivateNetwork=yes", "", "", accepted},
		"a private network with list": {"2379", list + "PrivateNetwork=yes", "", "", warned},
		"no traffic at all":           {"2379", "IPAddressDeny=any", "", "", warned},
		"a namespace":                 {"2379", "NetworkNamespacePath=/run/netns/a", "", "", accepted},
		"an egress filter":            {"2379", "IPEgressFilterPath=/sys/fs/bpf/a", "", "", accepted},
		"an ingress filter":           {"2379", "IPIngressFilterPath=/sys/fs/bpf/a", "", "", warned},
	} {
		t.Run(name, func(t *testing.T) {
			compare := func(added string) ([]string, error) {
				s := Service{root: newRoot(t, map[string]string{
					adminDir + "/kvd.service":                   "[Service]\n" + c.service,
					adminDir + "/closed.slice":                  "[Slice]\n" + list,
					adminDir + ".control/system.slice.d/a.conf": "[Slice]\n" + c.slice,
					ownDropIn: "[Socket]\nListenStream=\nListenStream=" + c.listen + "\n" + c.socket + "\n" + added,
				})}
				return s.compareRestrictions(t.Context(), s.showFromFiles)
			}
			warnings, err := compare("")
			if (err != nil) != (c.want == rejected) || (warnings != nil) != (c.want == warned) {
				t.Fatalf("got %v and the warnings %q, want: %s", err, warnings, c.want)
			}
			if err != nil {
				_, remedy, _ := strings.Cut(err.Error(), "these lines: ")
				if warnings, err := compare(strings.ReplaceAll(remedy, ", ", "\n")); warnings != nil || err != nil {
					t.Errorf("after the remedy %q: got %v and the warnings %q", remedy, err, warnings)
				}
			}
		})
	}
}

func TestServiceIsFoundInItsCgroup(t *testing.T) {
	for cgroups, want := range map[string]string{
		"0::/system.slice/kvd.service\n":                                      "kvd.service",
		"0::/system.slice/system-kvd.slice/kvd@a.service/payload\n":           "kvd@a.service",
		"0::/user.slice/user@7.service/app.slice/own.service\n":               "own.service",
		"4:memory:/outer.service\n1:name=systemd:/system.slice/own.service\n": "own.service",
		"1:name=systemd:/outer.service\n0::/system.slice/own.service\n":       "own.service",
		"0::/\n": "",
	} {
		if got := serviceIn(cgroups); got != want {
			t.Errorf("%q: got %q, want %q", cgroups, got, want)
		}
	}
}

func TestCallerIsIdentifiedByProcessAndUser(t *testing.T) {
	service := Properties{"MainPID": {"7"}, "ControlPID": {"0"}, "UID": {"100"}}
	for peer, want := range map[unix.Ucred]bool{{Pid: 7, Uid: 100}: true, {Pid: 7, Uid: 101}: false, {Pid: 8, Uid: 100}: false, {Uid: 100}: false} {
		if belongsTo(&peer, service) != want {
			t.Errorf("%+v: want %t", peer, want)
		}
	}
}

func TestUnbindableAddressesAreReported(t *testing.T) {
	listeners := []listener{
		{&net.TCPAddr{IP: net.IPv6unspecified, Port: 1}, 1, 0},
		{&net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 2}, 2, 0},
		{&net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 3}, 1, 0},
	}
	for urls, want := range map[string]string{
		"http://127.0.0.1:1,https://127.0.0.1:1": "",
		"http://192.0.2.1:3":                     "",
		"http://192.0.2.1:4":                     "does not have the address",
		"http://0.0.0.0:2":                       "another process",
		"http://0.0.0.0:4,http://[::]:4":         "",
		"http://0.0.0.0:4,http://127.0.0.1:4":    "overlaps the listen address 0.0.0.0:4",
		"http://localhost:4,http://127.0.0.1:4":  "overlaps",
		"http://0.0.0.0:2380":                    "overlaps",
	} {
		c := testkit.Value(config.LoadFile(mainFile, []byte(`listen-client-urls = "`+urls+`"`)))(t)
		errs := checkAddresses(c, listeners, func(l listener) bool { return l.uid == 1 }, []string{"127.0.0.1:1", "4", "127.0.0.1:4"})
		if len(errs) != min(len(want), 1) || !strings.Contains(errs.Error(), want) {
			t.Errorf("%s: %v", urls, errs)
		}
	}
}

func TestOwnListenersExcludeOtherProcesses(t *testing.T) {
	socket := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer socket.Close()
	listeners := testkit.Value(readListeners())(t)
	open := listeners[slices.IndexFunc(listeners, func(l listener) bool { return l.address.String() == socket.Addr().String() })]
	at := func(port, uid int) listener {
		return listener{&net.TCPAddr{IP: net.IPv6unspecified, Port: port}, uid, 0}
	}
	self := strconv.Itoa(os.Getpid())
	for name, c := range map[string]struct {
		pid      string
		listener listener
		want     bool
	}{
		"open in the member":                  {self, open, true},
		"another process of the user":         {self, at(2, open.uid), false},
		"loaded by systemd but not inherited": {self, at(1, 0), false},
		"stopped, socket unit":                {"0", at(1, 0), true},
		"stopped, another root process":       {"0", at(2, 0), false},
		"stopped, another instance":           {"0", at(2, 7), false},
		"unknown process, its user":           {"", at(2, 7), true},
		"unknown process, another user":       {"", at(2, 8), false},
	} {
		environment := map[string]string{pidVariable: c.pid, uidVariable: "7"}
		ours := ownListeners(func(name string) string { return environment[name] }, []string{"1"})
		if got := ours(c.listener); got != c.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

func TestDropInOverridesServiceUser(t *testing.T) {
	files := map[string]string{}
	expect := func(want string) {
		t.Helper()
		if got := (Service{root: newRoot(t, files)}).User(); got != want {
			t.Errorf("the user is %q, want %q", got, want)
		}
	}
	expect("")
	files["/usr/lib/systemd/system/kvd.service"] = testkit.Read(t, "../../../systemd/kvd.service")
	expect("kvd")
	files[adminDir+"/kvd.service.d/takeover.conf"] = "[Service]\nUser=etcd\n"
	expect("etcd")
}

// startNamed starts an idle process with the given name and environment, and returns its process ID.
func startNamed(t *testing.T, name string, environ ...string) string {
	t.Helper()
	cmd := &exec.Cmd{Path: "/bin/sh", Args: []string{name}, Env: environ}
	stdin := testkit.Value(cmd.StdinPipe())(t)
	stdout := testkit.Value(cmd.StdoutPipe())(t)
	testkit.Must(t, cmd.Start())
	t.Cleanup(func() {
		stdin.Close()
		cmd.Wait()
	})
	// Once the shell responds, /proc shows its arguments.
	testkit.Value(stdin.Write([]byte("echo\n")))(t)
	testkit.Value(stdout.Read(make([]byte, 1)))(t)
	return strconv.Itoa(cmd.Process.Pid)
}

func TestCheckReloadUsesNameAndEnvironmentOfTheProcess(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "kvd.toml")
	testkit.Must(t, os.WriteFile(file, nil, 0o600))
	dataDir := "KVD_DATA_DIR=" + filepath.Join(dir, "data")
	pid := startNamed(t, "kvd", "KVD_CONFIG_FILE="+file, dataDir, "ETCD_MAX_WALS=many")
	testkit.Value(CheckReload(pid))(t)

	testkit.Must(t, os.WriteFile(file, []byte(`max-wals = "many"`), 0o600))
	for _, pid := range []string{pid, startNamed(t, "etcd", dataDir, "ETCD_MAX_WALS=many")} {
		if _, err := CheckReload(pid); err == nil || !strings.Contains(err.Error(), "max-wals") {
			t.Errorf("got %v, want an error for max-wals", err)
		}
	}
	for _, pid := range []string{startNamed(t, "wrapper"), "0"} {
		if _, err := CheckReload(pid); !errors.Is(err, ErrUnknownProcess) {
			t.Errorf("got %v, want %v", err, ErrUnknownProcess)
		}
	}
}

func TestWritablePathIsOutsideANetworkMount(t *testing.T) {
	const table = `1 0 8:1 / / rw - ext4 /dev/a rw
2 1 0:2 / /mnt/backup rw - nfs4 nas:/x rw
3 1 8:2 / /var/backups rw - ext4 /dev/b rw
4 1 0:4 / /nas rw - nfs nas:/y rw
5 1 0:5 / /srv/our\040backup rw - cifs //nas/z rw
`
	mounts := testkit.Value(mountinfo.GetMountsFromReader(strings.NewReader(table), nil))(t)
	for dir, want := range map[string]string{
		"/srv/our backup/kvd": "/srv",
		"/mnt/backup/kvd":     "/mnt", "/mnt/backup": "/mnt", "/mnt/backups": "/mnt/backups", "/var/backups/kvd": "/var/backups/kvd", "/nas/kvd": "/nas/kvd",
	} {
		if got := outsideNetworkMount(dir, mounts); got != want {
			t.Errorf("%s: got %s, want %s", dir, got, want)
		}
	}
}
