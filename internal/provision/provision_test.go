package provision

import (
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/bootstrap"
	"kvd/internal/doctor"
	"kvd/internal/pki"
	"kvd/internal/testkit"
)

// fakeConsole records what is printed, and replies to a prompt with input.
type fakeConsole struct {
	strings.Builder
	input string
}

func (c *fakeConsole) Printf(format string, args ...any) { fmt.Fprintf(c, format+"\n", args...) }
func (c *fakeConsole) Interactive() bool                 { return true }
func (c *fakeConsole) Prompt(string) (string, bool)      { return strings.TrimSpace(c.input), c.input != "" }
func (c *fakeConsole) Confirm() error                    { return nil }

func TestAddressIsChosenByItsNumber(t *testing.T) {
	found := []string{"10.0.0.1", "192.168.0.1"}
	for answer, want := range map[string]string{"2\n": "192.168.0.1", " 10.0.0.1": "10.0.0.1", "3\n": "", "0\n": "", "": "", "yes\n": ""} {
		out := fakeConsole{input: answer}
		got, err := chooseAddress(&out, found)
		if got != want || (err == nil) != (want != "") || !strings.Contains(out.String(), "  2  192.168.0.1\n") {
			t.Errorf("%q: %q, %v\n%s", answer, got, err, out.String())
		}
	}
}

func TestDefaultRouteIsTheOneWithTheLowestMetric(t *testing.T) {
	const v4 = `Iface	Destination	Gateway	Flags	RefCnt	Use	Metric	Mask	MTU	Window	IRTT
docker0	000011AC	00000000	0001	0	0	0	0000FFFF	0	0	0
tun0	00000000	0100080A	0003	0	0	0	00000080	0	0	0
wlan0	00000000	0101A8C0	0003	0	0	600	00000000	0	0	0
eth0	00000000	0100000A	0003	0	0	100	00000000	0	0	0
`
	zero := strings.Repeat("0", 32)
	route := func(length, metric, device string) string {
		return strings.Join([]string{zero, length, zero, "00", zero, metric, "00000001 00000000 00000003", device}, " ") + "\n"
	}
	got := []string{
		routesOfIPv4.defaultDevice(v4),
		routesOfIPv4.defaultDevice(v4[:strings.Index(v4, "wlan0")]),
		routesOfIPv6.defaultDevice(route("40", "00000001", "virbr0") + route("00", "00000400", "eth1") + route("00", "ffffffff", "lo")),
		routesOfIPv6.defaultDevice(route("00", "ffffffff", "lo")),
	}
	if !slices.Equal(got, []string{"eth0", "", "eth1", ""}) {
		t.Errorf("the devices are %q", got)
	}
}

func TestLinkWarningNamesHostWithClosedPort(t *testing.T) {
	at := func(id uint64, name string) *doctor.Member {
		return &doctor.Member{Member: &pb.Member{ID: id, Name: name, PeerURLs: []string{fmt.Sprintf("https://10.0.0.%d:2380", id)}}}
	}
	a, b, self := at(1, "a"), at(2, "b"), at(3, "c")
	s := &clusterState{self: 3, unreachable: []pki.Peer{{Name: "a"}}}
	testkit.Contains(t, explainPair([2]*doctor.Member{b, self}, s), "b cannot reach c at https://10.0.0.3:2380.\nCheck that kvd is running on 10.0.0.3, and open port 2380 there")
	testkit.Contains(t, explainPair([2]*doctor.Member{a, b}, s), "a and b are not connected")
	if said := explainPair([2]*doctor.Member{a, self}, s); said != "" {
		t.Errorf("it blames this host for a port that is closed elsewhere: %s", said)
	}
}

// If systemd names the service's user, root owns nothing in an unused data directory at any time.
func TestUnusedDataDirectoryIsGivenToTheService(t *testing.T) {
	nobody, err := user.Lookup("nobody")
	if err != nil || os.Geteuid() != 0 {
		t.Skip("requires root and the user nobody")
	}
	uid := testkit.Value(strconv.Atoi(nobody.Uid))(t)
	bin := t.TempDir()
	testkit.WriteProgram(t, filepath.Join(bin, "systemctl"), "#!/bin/sh\necho nobody\n")
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))
	for name, want := range map[string][]string{"lost+found": {"lost+found"}, "etc": {"data", "etc", "tls", "member.key"}} {
		data := filepath.Join(t.TempDir(), "data")
		testkit.Must(t, os.MkdirAll(filepath.Join(data, name), 0o700))
		var d dataDirectory
		testkit.Must(t, d.open(bootstrap.Options{DataDir: data}))
		defer d.close()
		testkit.Must(t, d.prepare(t.Context(), service{unit: "kvd", known: true}))
		testkit.Must(t, d.Write("tls/member.key", nil))
		if others := testkit.NotOwnedBy(t, data, uid); !slices.Equal(others, want) {
			t.Errorf("beside %s root has %q, want %q", name, others, want)
		}
	}
}

// When the service starts, systemd gives it the unit's state directory and everything in it. The
// service could not read a join token that root owned, so no host could join with that token.
func TestServiceOwnsTokensInDataDirectoryCreatedByRoot(t *testing.T) {
	testkit.RequireRoot(t)
	const user = 12345
	dir := t.TempDir()
	data := filepath.Join(dir, "data")
	testkit.WriteProgram(t, filepath.Join(dir, "systemctl"), fmt.Sprintf("#!/bin/sh\nchown -R %d:%[1]d '%s'\n", user, data))
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	file := filepath.Join(dir, "kvd.toml")
	testkit.Must(t, os.WriteFile(file, fmt.Appendf(nil, "data-dir = %q\nlocal-socket = %q\n", data, filepath.Join(dir, "s")), 0o600))
	s, err := inspect(&Options{Name: "one", Address: "127.0.0.1", PeerPort: 1, ConfigFile: file}, &fakeConsole{})
	defer s.data.close()
	testkit.Must(t, err)
	testkit.Must(t, creation{s}.install(t.Context(), true))
	testkit.Value(s.data.createToken([]string{s.options.peerAddress()}, 2))(t)
	if others := testkit.NotOwnedBy(t, data, user); len(others) > 0 {
		t.Errorf("the user does not own %q", others)
	}
}

func TestClientTLSReadsFilesInUTF16(t *testing.T) {
	ca := testkit.NewCA(t)
	own := ca.Issue("own")
	testkit.SaveAsUTF16(t, ca.CertFile, own.CertFile, own.KeyFile)
	c := testkit.Value(clientTLS(own.CertFile, own.KeyFile, ca.CertFile))(t)
	if !c.RootCAs.Equal(ca.Pool()) || !c.Certificates[0].Leaf.Equal(own.X509) {
		t.Error("the configuration has other certificates")
	}
}
