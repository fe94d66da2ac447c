package system

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestRandomAdminActionsNeverServeWrongData applies a seeded sequence of actions to a host with a
// single member. After each action, the host serves exactly the acknowledged writes, only over TLS, and
// only to clients with a certificate and an allowed address. If the actions have damaged the host, it may
// instead be down and say why. Every sequence ends by undoing the damage.
func TestRandomAdminActionsNeverServeWrongData(t *testing.T) {
	t.Parallel()
	needHosts(t)
	seeds := ciSeeds
	if os.Getenv("KVD_TEST_SEED") != "" || os.Getenv("KVD_TEST_EXPLORE") != "" {
		seeds = []uint64{testkit.Seed(t)}
	}
	for i, seed := range seeds {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			testkit.LongIf(t, i > 0)
			t.Parallel()
			initial, plan := newPlan(seed)
			t.Logf("KVD_TEST_SEED=%d: %s", seed, describePlan(initial, plan))
			h := newAdministeredHost(t, initial)
			h.checkOutcome()
			for i, a := range plan {
				h.step(fmt.Sprint(i+1, " ", a.name), func() {
					a.do(h)
					a.effect(&h.model)
					h.checkOutcome()
				})
			}
		})
	}
}

const (
	memberAddress = "10.78.0.1:2379"
	configFile    = "/etc/kvd/kvd.toml"
	dropInDir     = "/etc/systemd/system/kvd.service.d"
	otherDataDir  = "/var/lib/other"

	disableBoth   = "systemctl disable --now kvd.socket kvd-peer.socket"
	restoreConfig = "cp -p --remove-destination saved.toml " + configFile

	// addressFilter admits the host itself and the client.
	addressFilter = "IPAddressDeny=any\nIPAddressAllow=localhost 10.78.0.1 10.78.0.4\n"

	// connectTimeout ends the attempts that the address filter drops. It can be short, because the
	// kernel completes any other attempt without the server.
	connectTimeout = 200 * time.Millisecond
	// responseTimeout ends a request that waits in the queue of a socket unit.
	responseTimeout = 5 * time.Second
)

// memberSettings are the member's options, as flags of etcd or keys of kvd.toml.
var memberSettings = [][2]string{
	{"name", "one"},
	{"listen-client-urls", "https://" + memberAddress + ",https://127.0.0.1:2379"},
	{"advertise-client-urls", "https://" + memberAddress},
	{"cert-file", "/etc/ssl/member/member.crt"},
	{"key-file", "/etc/ssl/member/member.key"},
	{"trusted-ca-file", "/etc/ssl/member/ca.crt"},
	{"client-cert-auth", "true"},
	{"heartbeat-interval", "20"},
	{"election-timeout", "200"},
}

// administeredHost is a host, the model of its state, and its clients.
type administeredHost struct {
	*host
	model  hostModel
	client caller
	// intruders must never get a response. They are keyed by a description.
	intruders map[string]caller

	acknowledged []string // keys that must be served
	attempted    []string // keys that may be served
}

// newAdministeredHost boots a host and starts its member.
func newAdministeredHost(t *testing.T, initial hostModel) *administeredHost {
	t.Helper()
	network := oracle.NewNetwork(t)
	local := network.Join("kvd1", "host0", hostAddress(0))
	allowed := network.Join("client", "host0", hostAddress(3))
	denied := network.Join("denied", "host0", hostAddress(4))
	ca := testkit.NewCA(t)
	member := ca.Issue("member", testkit.Hosts("127.0.0.1", hostAddress(0)))
	withCert, withoutCert := ca.ClientConfig(ca.Issue("client")), ca.ClientConfig()
	h := &administeredHost{
		model:  initial,
		client: caller{allowed, "https://" + memberAddress, withCert},
		intruders: map[string]caller{
			"a denied address":                     {denied, "https://" + memberAddress, withCert},
			"a client without a certificate":       {allowed, "https://" + memberAddress, withoutCert},
			"a client without TLS":                 {allowed, "http://" + memberAddress, nil},
			"a local client without a certificate": {local, "https://127.0.0.1:2379", withoutCert},
			"a local client without TLS":           {local, "http://127.0.0.1:2379", nil},
		},
	}
	// systemd implements the address filter with BPF.
	h.host = newHostIn(t, "kvd1", local.Name, "--capability=CAP_BPF,CAP_NET_ADMIN", "--system-call-filter=bpf",
		"--bind-ro="+oracle.Etcd(t).Path+":/usr/local/bin/etcd")
	h.write("/etc/ssl/member/ca.crt", string(ca.CertPEM))
	h.write("/etc/ssl/member/member.crt", string(member.CertPEM))
	h.write("/etc/ssl/member/member.key", string(member.KeyPEM))
	if initial.ownDisk {
		h.run("mkdir -p /srv/disk " + h.mountPoint() + " && " + h.mountCommand())
	}
	if initial.fromEtcd {
		h.setUpEtcd()
	} else {
		h.setUpKvd()
	}
	h.run("systemctl daemon-reload && systemctl enable --now " + h.unit())
	return h
}

func (h *administeredHost) setUpEtcd() {
	command := "/usr/local/bin/etcd --data-dir=/srv/etcd/data"
	for _, s := range memberSettings {
		command += " --" + s[0] + "=" + s[1]
	}
	h.run("useradd -r etcd && install -d -o etcd -g etcd /srv/etcd")
	h.write("/etc/systemd/system/etcd.service",
		"[Service]\nType=notify\nUser=etcd\nExecStart="+command+"\n"+addressFilter+"[Install]\nWantedBy=multi-user.target\n")
}

func (h *administeredHost) setUpKvd() {
	p := fixtures(h.t)
	h.run("dpkg -i " + map[release]string{previousRelease: p.previousDeb, thisRelease: p.deb}[h.model.release])
	var text string
	for _, s := range memberSettings {
		value := s[1]
		if !json.Valid([]byte(value)) { // Numbers and booleans have no quotes.
			value = `"` + value + `"`
		}
		text += s[0] + " = " + value + "\n"
	}
	h.write(configFile, text)
	h.write(dropInDir+"/filter.conf", "[Service]\n"+addressFilter)
}

// unit returns the service that should run the member.
func (h *administeredHost) unit() string {
	if h.model.etcdOwns {
		return "etcd"
	}
	return "kvd"
}

func (h *administeredHost) mountPoint() string {
	if h.model.fromEtcd {
		return "/srv/etcd"
	}
	return "/var/lib/kvd"
}

func (h *administeredHost) mountCommand() string {
	return fmt.Sprintf("echo '/srv/disk %s none bind' >/etc/fstab && mount %[1]s", h.mountPoint())
}

// restart restarts the member. It ignores the result, which checkOutcome verifies.
func (h *administeredHost) restart() { h.try("systemctl restart " + h.unit()) }

// change runs a script and puts its changes into effect.
func (h *administeredHost) change(script string) {
	h.t.Helper()
	h.run(script + " && systemctl daemon-reload")
	h.restart()
}

func (h *administeredHost) addDropIn(name, settings string) {
	h.write(dropInDir+"/site-"+name+".conf", "[Service]\n"+settings+"\n")
	h.change("true")
}

// loseConfig keeps a copy of the configuration, and runs a script that destroys the original.
func (h *administeredHost) loseConfig(script string) {
	if !h.model.configLost {
		h.run("cp -p " + configFile + " saved.toml")
	}
	h.run(script)
}

func (h *administeredHost) installPackage() { h.run("dpkg -i " + fixtures(h.t).deb) }

func (h *administeredHost) installAndStart() {
	h.installPackage()
	h.try("systemctl start " + h.unit())
}

func (h *administeredHost) upgrade()   { h.replacePackage(fixtures(h.t).deb) }
func (h *administeredHost) downgrade() { h.replacePackage(fixtures(h.t).previousDeb) }

// replacePackage also checks that the package restarts a healthy member, which would otherwise keep its version.
func (h *administeredHost) replacePackage(deb string) {
	before := h.property("kvd", "InvocationID")
	h.run("dpkg -i " + deb)
	if !h.model.etcdOwns && h.model.mustServe() {
		testkit.Within(h.t, waitTimeout, "the member restarts", func() bool { return h.property("kvd", "InvocationID") != before })
	}
}

// startOver is the only action that is meant to destroy the data.
func (h *administeredHost) startOver() {
	h.loseConfig("touch /etc/kvd/purge-data && dpkg -P kvd")
	h.acknowledged, h.attempted = nil, nil
	h.installPackage()
	h.change(restoreConfig)
}

// disable also disables the placeholder that a takeover leaves.
func (h *administeredHost) disable() {
	h.run("systemctl disable " + h.unit())
	if h.model.fromEtcd {
		h.run("systemctl disable etcd")
	}
}

func (h *administeredHost) filterSockets() {
	for _, unit := range []string{"kvd.socket", "kvd-peer.socket"} {
		h.write("/etc/systemd/system/"+unit+".d/filter.conf", "[Socket]\n"+addressFilter)
	}
	h.change("systemctl stop kvd kvd.socket kvd-peer.socket")
}

// rollBack follows the manual, which says to stop a member that is not healthy.
func (h *administeredHost) rollBack() {
	if h.model.damaged() {
		h.run("systemctl stop kvd")
	}
	out, status := h.try("kvd takeover --rollback --yes")
	if succeeded, hasData := status == 0, !h.model.unmounted; succeeded != hasData {
		h.t.Fatalf("the rollback exited with %d (the data is mounted: %t):\n%s", status, hasData, out)
	}
	if status != 0 {
		h.restart()
	}
}

// rebootAndStart starts the member manually only if it is disabled. Unlike reboot, it accepts failed units.
func (h *administeredHost) rebootAndStart() {
	h.try("systemctl poweroff") // The shutdown may kill the command.
	testkit.Receive(h.t, h.name+" shuts down", h.ended)
	h.powerOff()
	h.powerOn()
	h.waitForSystemd()
	h.waitFor("systemctl is-active multi-user.target", "active")
	if !h.model.enabled {
		h.try("systemctl start " + h.unit())
	}
}

// checkOutcome waits until the host serves, or is down for a reason that the model permits. It fails as soon
// as the host serves the wrong data or the wrong client.
func (h *administeredHost) checkOutcome() {
	h.t.Helper()
	var err error
	for deadline := time.Now().Add(waitTimeout); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		err = h.readAndWrite()
		for name, c := range h.intruders {
			if keys, err := c.keys(); err == nil {
				h.t.Fatalf("the host serves %s, with the keys %q", name, keys)
			}
		}
		if err == nil {
			return
		}
		if !h.model.mustServe() && h.explainsOutage() {
			h.t.Log("the host is down, and says why")
			return
		}
	}
	h.t.Fatalf("the host neither serves nor has a reason to be down in the state %+v: %v", h.model, err)
}

// readAndWrite compares the host's keys with the writes so far, and adds one. It returns an error if
// the host does not respond.
func (h *administeredHost) readAndWrite() error {
	h.t.Helper()
	keys, err := h.client.keys()
	if err != nil {
		return err
	}
	missing := slices.ContainsFunc(h.acknowledged, func(key string) bool { return !slices.Contains(keys, key) })
	foreign := slices.ContainsFunc(keys, func(key string) bool { return !slices.Contains(h.attempted, key) })
	if missing || foreign {
		h.t.Fatalf("the host serves the keys %q, but has acknowledged %q", keys, h.acknowledged)
	}
	key := fmt.Sprint("key", len(h.attempted))
	h.attempted = append(h.attempted, key)
	if _, err := h.client.post("/v3/kv/put", map[string][]byte{"key": []byte(key)}); err != nil {
		return err
	}
	h.acknowledged = append(h.acknowledged, key)
	return nil
}

// explainsOutage reports whether kvd is not installed, or its last start has failed with a message
// that names one of the damages.
func (h *administeredHost) explainsOutage() bool {
	m := h.model
	if m.release == noRelease {
		return true
	}
	if !slices.Contains([]string{"failed", "auto-restart"}, h.property("kvd", "SubState")) {
		return false
	}
	logged, _ := h.try(`journalctl -b -o cat -p err --since "$(systemctl show --value -p InactiveExitTimestamp kvd)"`)
	return m.otherDataDir && strings.Contains(logged, otherDataDir) ||
		m.configLost && strings.Contains(logged, configFile) ||
		m.unmounted && strings.Contains(logged, h.mountPoint()) ||
		m.socketsUnfiltered() && strings.Contains(logged, "IPAddressDeny")
}

// caller sends requests to the JSON API from a network namespace, each on a new connection.
type caller struct {
	namespace *oracle.Namespace
	url       string
	tls       *tls.Config
}

// keys returns all keys.
func (c caller) keys() (keys []string, err error) {
	body, err := c.post("/v3/kv/range", map[string][]byte{"key": {0}, "range_end": {0}})
	if err != nil {
		return nil, err
	}
	var response struct{ KVs []struct{ Key []byte } }
	err = json.Unmarshal(body, &response)
	for _, kv := range response.KVs {
		keys = append(keys, string(kv.Key))
	}
	return keys, err
}

func (c caller) post(path string, fields map[string][]byte) ([]byte, error) {
	request, err := json.Marshal(fields)
	if err != nil {
		return nil, err
	}
	client := http.Client{Timeout: responseTimeout, Transport: &http.Transport{
		TLSClientConfig:   c.tls,
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, connectTimeout)
			defer cancel()
			return c.namespace.Connect(ctx, address)
		},
	}}
	response, err := client.Post(c.url+path, "application/json", bytes.NewReader(request))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s: %s", path, response.Status, body)
	}
	return body, err
}
