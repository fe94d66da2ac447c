package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"kvd/internal/testkit"
	"kvd/test/bench/harness"
	"kvd/test/oracle"
)

// A site is a kind of deployment.
type site struct {
	name      string
	members   int
	large     bool // has the large store
	tls       bool // for clients and peers
	auth      bool // is enabled
	follower  bool // The client connects to a follower instead of the leader.
	restarted bool // before each turn
}

// sites returns all sites, in the order in which they are measured.
func sites() []site {
	return []site{
		{name: "small", members: 1},
		{name: "large", members: 1, large: true},
		{name: "restarted", members: 1, large: true, restarted: true},
		{name: "tls", members: 1, tls: true},
		{name: "auth", members: 1, auth: true},
		{name: "three", members: 3},
		{name: "follower", members: 3, follower: true},
		{name: "threetls", members: 3, tls: true},
	}
}

// programs are the paths of a server, its client and its offline tool.
type programs struct {
	server, ctl, utl string
	isEtcd           bool
}

// A subject is one side of the comparison. It has at most one deployment at a time.
type subject struct {
	programs
	name      string
	bench     *bench
	templates map[*store]*template
	live      *deployment
}

// A template is a stopped member with a store. Single members start from a copy of its data, at its addresses.
type template struct {
	oracle.Options
	files map[string]string // see turn.file
}

// A deployment is a subject's running servers.
type deployment struct {
	site    site
	dir     string
	members []*process
	target  *process            // the member to which clients connect
	fronts  map[string]*process // the proxy and the gateway, once a row has used them
	root    login               // at a site with authentication
	user    login
	settled harness.Usage // when it was last found idle
	isUsed  bool          // by a turn
}

// A process is a server with the connections to it.
type process struct {
	*oracle.Server
	conn *grpc.ClientConn
	web  *http.Client
	ui   string // the URL of kvd's web UI
}

func (p *process) address() string { _, address, _ := strings.Cut(p.ClientURL, "://"); return address }

// newProcess returns a server that has not been started.
func (s *subject) newProcess(d *deployment, o oracle.Options) (*process, error) {
	server, err := oracle.NewServer(oracle.Binary{Name: s.name, Path: s.server}, o, filepath.Join(d.dir, o.Name))
	if err != nil {
		return nil, err
	}
	p, security := &process{Server: server}, insecure.NewCredentials()
	if p.TLS != nil {
		security = credentials.NewTLS(p.TLS)
	}
	p.web = &http.Client{Transport: &http.Transport{TLSClientConfig: p.TLS.Clone(), DisableCompression: true, MaxIdleConnsPerHost: 64}}
	p.conn, err = grpc.NewClient("passthrough:///"+p.address(), grpc.WithTransportCredentials(security), grpc.WithDisableRetry(),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(bytesCodec{}), grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 2 * time.Millisecond, Multiplier: 1.2, MaxDelay: 10 * time.Millisecond},
			MinConnectTimeout: time.Minute,
		}))
	return p, err
}

// freeURL returns a URL on loopback at which nothing listens, and which no other benchmark or test uses.
func (t *turn) freeURL(isTLS bool) string {
	address, err := testkit.ReserveAddress()
	t.must(err)
	if isTLS {
		return "https://" + address
	}
	return "http://" + address
}

// addMember adds a member to the deployment, and does not start it.
func (t *turn) addMember(d *deployment, o oracle.Options) *process {
	o.Name = fmt.Sprintf("m%d", len(d.members)+1)
	// The flush interval is the default of both servers. If it is not set, kvd may extend it, and settle would have to
	// wait much longer.
	o.Args = slices.Concat(o.Args, t.bench.serverFlags, []string{
		"--quota-backend-bytes=8589934592", "--max-txn-ops=1024", "--enable-pprof", "--backend-batch-interval=" + flushInterval.String(),
	})
	if d.site.tls {
		o.TLS, o.ClientURL, o.PeerURL = t.bench.clientTLS, t.freeURL(true), t.freeURL(d.site.members > 1)
		o.Args = append(o.Args, harness.CertificateFlags(t.bench.certificate)...)
	}
	p, err := t.subject.newProcess(d, o)
	t.must(err)
	if !t.subject.isEtcd {
		p.ui = t.freeURL(d.site.tls)
		p.Args = append(p.Args, "--listen-ui-urls="+p.ui, "--allow-ui-edit")
	}
	d.members = append(d.members, p)
	return p
}

// start executes the processes, and waits until each of them answers a linearizable read.
func (t *turn) start(processes ...*process) {
	for _, p := range processes {
		t.must(p.Exec())
	}
	for _, p := range processes {
		t.await(p, func(t *turn) { t.send(&pb.RangeRequest{Key: []byte(hotKey)}) })
	}
}

// await repeats an attempt at a process until it succeeds.
func (t *turn) await(p *process, attempt func(*turn)) {
	err := p.Await(t.ctx, 2*time.Millisecond, 10*time.Millisecond, func(context.Context) error { return t.direct().at(p).try(attempt) })
	if err != nil {
		t.must(fmt.Errorf("%w; its log ends:\n%s", err, p.LogTail(10)))
	}
}

// stop shuts a member down gracefully.
func (t *turn) stop(p *process) {
	p.web.CloseIdleConnections()
	_, err := p.Terminate(time.Minute)
	t.must(err)
}

// bootstrap starts the members of a new cluster, and writes the store.
func (t *turn) bootstrap(d *deployment, flags ...string) {
	var servers []*oracle.Server
	for range d.site.members {
		servers = append(servers, t.addMember(d, oracle.Options{Args: flags}).Server)
	}
	for _, p := range d.members {
		p.Cluster = oracle.InitialCluster(servers...)
	}
	t.start(d.members...)
	for _, p := range d.members {
		t.await(p, func(t *turn) {
			var version struct{ Etcdcluster, Storage string }
			t.must(json.Unmarshal(t.get("/version"), &version))
			t.want(version.Etcdcluster == version.Storage, "the versions have not settled: %v", version)
		})
	}
	t.direct().at(t.leaderOf(d)).fill()
}

func (t *turn) fill() {
	for id := range int64(leases) {
		t.send(&pb.LeaseGrantRequest{ID: id + 1, TTL: leaseSeconds})
	}
	for _, events := range t.store.history {
		txn := &pb.TxnRequest{}
		for _, e := range events {
			op := oracle.Op(&pb.PutRequest{Key: e.Kv.Key, Value: e.Kv.Value, Lease: e.Kv.Lease})
			if e.Type == mvccpb.Event_DELETE {
				op = oracle.Op(&pb.DeleteRangeRequest{Key: e.Kv.Key})
			}
			txn.Success = append(txn.Success, op)
		}
		t.send(txn)
	}
	for name, role := range map[string]string{"root": "root", user: role} {
		t.send(&pb.AuthRoleAddRequest{Name: role})
		t.send(&pb.AuthUserAddRequest{Name: name, Password: password})
		t.send(&pb.AuthUserGrantRoleRequest{User: name, Role: role})
	}
	all := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: []byte("/"), RangeEnd: prefixEnd("/")}
	t.send(&pb.AuthRoleGrantPermissionRequest{Name: role, Perm: all})
}

// template returns the subject's template for the turn's store, which it builds on first use.
func (t *turn) template() *template {
	if t.subject.templates[t.store] == nil {
		d := &deployment{site: site{members: 1}, dir: t.bench.newDir(t)}
		defer d.kill()
		t.bootstrap(d, "--unsafe-no-fsync")
		t.stop(d.members[0])
		t.sync(d.dir)
		t.subject.templates[t.store] = &template{Options: d.members[0].Options, files: map[string]string{}}
	}
	return t.subject.templates[t.store]
}

// copyTemplate copies the template's data directory, and returns once the copy is on disk.
func (t *turn) copyTemplate(to string) string {
	t.must(os.MkdirAll(filepath.Dir(to), 0o700))
	t.system("cp", "-a", t.template().DataDir, to)
	t.sync(to)
	return to
}

// sync writes the files at or below a path to the disk, so that the kernel does not do it during a turn.
func (t *turn) sync(path string) {
	if t.bench.isTimed {
		t.system("find", path, "-type", "f", "-exec", "sync", "{}", "+")
	}
}

func (t *turn) system(program string, args ...string) {
	out, err := exec.CommandContext(t.ctx, program, args...).CombinedOutput()
	t.want(err == nil, "%s: %v: %s", program, err, out)
}

// deploy returns the subject's deployment for the turn's site, which it starts unless it is running.
func (t *turn) deploy() *deployment {
	if d := t.subject.live; d != nil && d.site == t.site {
		return d
	}
	t.subject.discard()
	d := &deployment{site: t.site, dir: t.bench.newDir(t), fronts: map[string]*process{}}
	t.subject.live = d
	if t.site.members == 1 {
		from := t.template()
		p := t.addMember(d, oracle.Options{ClientURL: from.ClientURL, PeerURL: from.PeerURL})
		t.copyTemplate(p.DataDir)
		t.start(p)
	} else {
		t.bootstrap(d)
	}
	d.target = t.leaderOf(d)
	if t.site.follower {
		d.target = d.after(d.target)
	}
	if direct := t.direct().at(d.target); t.site.auth {
		direct.send(&pb.AuthEnableRequest{})
		d.root, d.user = direct.logIn("root"), direct.logIn(user)
	}
	t.collect(d)
	return d
}

// after returns the next member, in a circle.
func (d *deployment) after(p *process) *process {
	return d.members[(slices.Index(d.members, p)+1)%len(d.members)]
}

// leaderOf waits until all members name the same leader, and returns it.
func (t *turn) leaderOf(d *deployment) (leader *process) {
	t.await(d.members[0], func(t *turn) {
		var statuses []*pb.StatusResponse
		for _, p := range d.members {
			statuses = append(statuses, t.at(p).status())
		}
		i, err := oracle.LeaderOf(statuses)
		t.must(err)
		leader = d.members[i]
	})
	return leader
}

// front returns the deployment's proxy or gateway, which it starts unless it is running.
func (t *turn) front(d *deployment, kind string) *process {
	if d.fronts[kind] == nil {
		p, err := t.subject.newProcess(d, oracle.Options{Name: kind, Proxy: oracle.ByFile})
		t.must(err)
		p.Args = append(harness.ProxyArgs(t.subject.isEtcd, p.address(), p.DataDir, d.target.address()), "--enable-pprof")
		if kind == viaGateway {
			p.Args = []string{"gateway", "start", "--listen-addr=" + p.address(), "--endpoints=" + d.target.address()}
		}
		d.fronts[kind] = p
		t.start(p)
	}
	return d.fronts[kind]
}

func (d *deployment) kill() {
	for _, p := range slices.AppendSeq(slices.Clone(d.members), maps.Values(d.fronts)) {
		p.conn.Close()
		p.web.CloseIdleConnections()
		if p.Up() {
			p.Kill()
		}
	}
}

// discard ends the subject's deployment, if it has one, and deletes its data.
func (s *subject) discard() {
	if s.live != nil {
		s.live.kill()
		_ = os.RemoveAll(s.live.dir) // The run removes its whole directory at the end.
		s.live = nil
	}
}
