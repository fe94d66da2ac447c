package units

import (
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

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
		write("/usr/lib/systemd/system/"+name, testkit.Read(t, "../../systemd/"+name))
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

func TestAnInvalidFileDoesNotAffectOtherServices(t *testing.T) {
	root := newRoot(t, map[string]string{"/etc/kvd/a.toml": "name = ", "/etc/kvd/kvd copy.toml": "", mainFile: realAddress})
	if err := generate(root, root+generatorDir, "/usr/bin/kvd"); err == nil || !strings.Contains(err.Error(), "/etc/kvd/a.toml") {
		t.Errorf("got %v", err)
	}
	if got := generated(t, root, "kvd.socket"); got != "|10.0.0.1:2379" {
		t.Errorf("got %q", got)
	}
}

func TestMismatchesNameBothAddressesAndTheFix(t *testing.T) {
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
			faults := s.CheckSockets(t.Context(), testkit.Value(s.loadFile())(t), nil)
			if len(faults) != min(len(c.want), 1) {
				t.Fatalf("got %v", faults)
			}
			testkit.Contains(t, faults.Error(), c.want...)
		})
	}
}

func TestTheCheckHasTheEnvironmentOfTheUnitAndNotItsLifecycle(t *testing.T) {
	definition := testkit.Read(t, "../../systemd/kvd@.service") + "\n# drop-in\n[Service]\nEnvironment=A=%n B=%d/%%i\nExecStartPre=/bin/false\nMemoryMax=1G\n" +
		"LogsDirectory=gone\nLogsDirectory=\nLogsDirectory=b a:link\n"
	text := testkit.Value(Service{instance: "east"}.checkUnit(definition, "system.slice", "/run/out"))(t)
	testkit.Contains(t, text, "User=kvd\n", "Environment=A=kvd@east.service B=%d/%%i\n", "MemoryMax=1G\n", "ProtectSystem=strict\n",
		"ExecStart=/usr/bin/kvd systemd check kvd@east --config-file=/etc/kvd/east.toml\n",
		"Environment=RUNTIME_DIRECTORY=/run/kvd-east\n", "ReadWritePaths=-/run/kvd-east\n", "/var/lib/kvd/east\n", "LOGS_DIRECTORY=/var/log/a:/var/log/b\n")
	for _, setting := range []string{"ExecStartPre", "ExecStopPost", "Restart=", "Type=notify", "WatchdogSec", "Wants=", "WantedBy", "Directory="} {
		if strings.Contains(text, setting) {
			t.Errorf("%s is in\n%s", setting, text)
		}
	}
}

func TestOnlyAnOutdatedServiceUnitIsCompleted(t *testing.T) {
	root := newRoot(t, map[string]string{
		"/etc/kvd/east.toml":                  "",
		"/usr/lib/systemd/system/kvd.service": testkit.Read(t, "../../systemd/kvd.service"),
		adminDir + "/kvd@.service":            "[Service]\nExecStart=/usr/bin/kvd\n",
	})
	testkit.Must(t, generate(root, root+generatorDir, "/usr/bin/kvd"))
	if _, err := os.Stat(root + generatorDir + "/kvd.service.d"); err == nil {
		t.Error("the packaged unit got a drop-in")
	}
	testkit.Contains(t, testkit.Read(t, root+generatorDir+"/kvd@east.service.d/"+dropIn),
		"After=kvd-sockets@east.service\n", "ExecStopPost=-+/usr/bin/kvd systemd after-stop %n\n")
}

func TestAddressesThatCannotBeServedAreReported(t *testing.T) {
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
		"http://0.0.0.0:4,http://[::]:4":         "overlaps the listen address 0.0.0.0:4",
		"http://localhost:4,http://127.0.0.1:4":  "overlaps",
		"http://0.0.0.0:2380":                    "overlaps",
	} {
		c := testkit.Value(config.LoadFile(mainFile, []byte(`listen-client-urls = "`+urls+`"`)))(t)
		faults := checkAddresses(c, listeners, func(l listener) bool { return l.uid == 1 }, []string{"127.0.0.1:1", "4", "127.0.0.1:4"})
		if len(faults) != min(len(want), 1) || !strings.Contains(faults.Error(), want) {
			t.Errorf("%s: %v", urls, faults)
		}
	}
}

func TestOnlyTheListenersOfTheServiceAreItsOwn(t *testing.T) {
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

func TestADropInOverridesTheServiceUser(t *testing.T) {
	files := map[string]string{}
	expect := func(want string) {
		t.Helper()
		if got := (Service{root: newRoot(t, files)}).User(); got != want {
			t.Errorf("the user is %q, want %q", got, want)
		}
	}
	expect("")
	files["/usr/lib/systemd/system/kvd.service"] = testkit.Read(t, "../../systemd/kvd.service")
	expect("kvd")
	files[adminDir+"/kvd.service.d/takeover.conf"] = "[Service]\nUser=etcd\n"
	expect("etcd")
}
