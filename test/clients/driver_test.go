package clients

import (
	"bufio"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
	"kvd/test/oracle"
)

// A library is a gRPC implementation.
type library struct {
	name    string
	command []string // starts its driver; nil for etcd's Go client, which runs in this process
}

// commonLibraries returns the libraries that need neither micromamba nor Java.
func commonLibraries(t *testing.T) []library {
	const python = "/usr/bin/python3"
	if err := exec.CommandContext(t.Context(), python, "-c", "import grpc").Run(); err != nil {
		t.Skip("Debian's package python3-grpcio is not installed")
	}
	testkit.Need(t, "nodejs", "node")
	return []library{
		{name: "go"},
		{"node", []string{"env", "NODE_PATH=" + oracle.NodeModules(t, oracle.GrpcJS), "node", "testdata/driver.js"}},
		{"python-debian", []string{python, "testdata/driver.py"}},
	}
}

// java compiles the driver for Debian's grpc-java.
func java(t *testing.T) library {
	testkit.Need(t, "default-jdk-headless", "java", "javac")
	classes := t.TempDir()
	jars := []string{classes}
	for name := range strings.FieldsSeq(`grpc-api grpc-context grpc-core grpc-netty grpc-stub gson guava jctools-core perfmark-api
		netty-buffer netty-codec netty-codec-http netty-codec-http2 netty-common netty-handler netty-resolver netty-transport`) {
		jar := "/usr/share/java/" + name + ".jar"
		if _, err := os.Stat(jar); err != nil {
			t.Skipf("%v; .ci/setup lists the Debian packages", err)
		}
		jars = append(jars, jar)
	}
	path := strings.Join(jars, ":")
	testkit.Output(t, "javac", "-Xlint:all,-path,-classfile", "-Werror", "-cp", path, "-d", classes, "testdata/Driver.java")
	return library{"java", []string{"java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", path, "Driver"}}
}

// A driver sends requests with one library. A client connects when it sends its first request.
// The methods are safe for concurrent use.
type driver interface {
	put(c *client, timeout time.Duration) error
	// read makes a serializable read, and returns the revision of the response.
	read(c *client, timeout time.Duration) (int64, error)
	// watch watches a key with progress_notify, and requests progress once. The caller must receive from
	// the channel until ctx ends.
	watch(ctx context.Context, c *client, key string) <-chan update
}

// An update is an event, a progress notification, or the failure of a watch.
type update struct {
	revision int64
	isEvent  bool
	err      error
}

// forward sends the updates in a response, unless ctx has ended.
func forward(ctx context.Context, to chan<- update, r *pb.WatchResponse, err error) {
	var updates []update
	for _, e := range r.Events {
		updates = append(updates, update{revision: e.Kv.ModRevision, isEvent: true})
	}
	if err != nil || len(updates) == 0 && !r.Created {
		updates = append(updates, update{revision: r.Header.GetRevision(), err: err})
	}
	for _, u := range updates {
		select {
		case to <- u:
		case <-ctx.Done():
		}
	}
}

const key = "key"

// goDriver uses etcd's client, which always waits for a connection and has retry rules of its own.
type goDriver struct {
	cluster *cluster

	mu      sync.Mutex
	clients map[*client]*clientv3.Client
}

func (d *goDriver) connect(c *client) *clientv3.Client {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.clients[c] != nil {
		return d.clients[c]
	}
	config := clientv3.Config{Endpoints: c.addresses(), DialOptions: []grpc.DialOption{
		grpc.WithContextDialer(d.cluster.Net.Hosts[clientHost].Connect),
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultServiceConfig(fmt.Sprintf(`{"loadBalancingPolicy": %q}`, c.policy)),
	}}
	if c.security == "tls" {
		config.TLS = d.cluster.ca.ClientConfig()
	}
	d.clients[c] = oracle.NewClient(d.cluster.t, config)
	return d.clients[c]
}

func (d *goDriver) put(c *client, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(d.cluster.t.Context(), timeout)
	defer cancel()
	_, err := d.connect(c).Put(ctx, key, "")
	return err
}

func (d *goDriver) read(c *client, timeout time.Duration) (int64, error) {
	ctx, cancel := context.WithTimeout(d.cluster.t.Context(), timeout)
	defer cancel()
	response, err := d.connect(c).Get(ctx, key, clientv3.WithSerializable())
	if err != nil {
		return 0, err
	}
	return response.Header.Revision, nil
}

func (d *goDriver) watch(ctx context.Context, c *client, key string) <-chan update {
	updates := make(chan update)
	responses := d.connect(c).Watch(ctx, key, clientv3.WithProgressNotify())
	testkit.Must(d.cluster.t, d.connect(c).RequestProgress(ctx))
	go func() {
		for r := range responses {
			forward(ctx, updates, &pb.WatchResponse{Header: r.Header, Events: r.Events}, r.Err())
		}
	}()
	return updates
}

// processDriver uses a program in testdata, whose arguments are the CA file and the server name.
// For each line of input, the program starts a request:
//
//	NUMBER ADDRESS,ADDRESS,… POLICY plaintext|tls TIMEOUT_SECONDS WAIT_FOR_READY METHOD HEX_REQUEST
//
// Requests with the same addresses share a channel. When a request ends, the program prints
// "NUMBER OK HEX_RESPONSE" or "NUMBER CODE MESSAGE". For the method Watch, HEX_REQUEST is a list with
// commas, and the program prints "NUMBER MORE HEX_RESPONSE" for each response.
type processDriver struct {
	t       *testing.T
	input   io.Writer
	exited  chan struct{}
	sent    atomic.Int64
	pending sync.Map // from NUMBER to the function that receives the rest of each line
}

func (c *cluster) startDriver(l library) driver {
	if l.command == nil {
		return &goDriver{cluster: c, clients: map[*client]*clientv3.Client{}}
	}
	t := c.t
	args := slices.Concat(c.Net.Hosts[clientHost].Enter(), l.command, []string{c.ca.CertFile, serverName})
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")} // No proxy is reachable from the namespace.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	log := new(testkit.Log)
	cmd.Stderr = log
	d := &processDriver{t: t, input: testkit.Value(cmd.StdinPipe())(t), exited: make(chan struct{})}
	output := bufio.NewScanner(testkit.Value(cmd.StdoutPipe())(t))
	testkit.Must(t, cmd.Start())
	go func() {
		defer close(d.exited)
		for output.Scan() {
			number, outcome, _ := strings.Cut(output.Text(), " ")
			if receive, ok := d.pending.Load(number); ok {
				receive.(func(string))(outcome)
			}
			if !strings.HasPrefix(outcome, "MORE ") {
				d.pending.Delete(number)
			}
		}
		err := cmd.Wait()
		if t.Context().Err() == nil {
			t.Errorf("the driver of %s has exited: %v\n%s", l.name, err, log)
		}
	}()
	t.Cleanup(func() { <-d.exited })
	return d
}

// start starts a call, and has its lines of output passed to receive.
func (d *processDriver) start(c *client, timeout time.Duration, method string, receive func(string), requests ...proto.Message) error {
	var bodies []string
	for _, request := range requests {
		body, err := proto.Marshal(request)
		if err != nil {
			return err
		}
		bodies = append(bodies, hex.EncodeToString(body))
	}
	number := strconv.FormatInt(d.sent.Add(1), 10)
	d.pending.Store(number, receive)
	_, err := fmt.Fprintln(d.input, number, strings.Join(c.addresses(), ","), c.policy, c.security,
		int(timeout.Seconds()), c.waits, method, strings.Join(bodies, ","))
	return err
}

// decode returns an outcome as an error unless it has the prefix.
func decode(outcome, prefix string, response proto.Message) error {
	encoded, ok := strings.CutPrefix(outcome, prefix)
	if !ok {
		return errors.New(outcome)
	}
	body, err := hex.DecodeString(encoded)
	if err != nil {
		return err
	}
	return proto.Unmarshal(body, response)
}

func (d *processDriver) call(c *client, timeout time.Duration, method string, request, response proto.Message) error {
	done := make(chan string, 1)
	if err := d.start(c, timeout, method, func(outcome string) { done <- outcome }, request); err != nil {
		return err
	}
	select {
	case <-d.exited:
		return errors.New("the driver has exited")
	case outcome := <-done:
		return decode(outcome, "OK ", response)
	}
}

func (d *processDriver) put(c *client, timeout time.Duration) error {
	return d.call(c, timeout, rpc.Put, &pb.PutRequest{Key: []byte(key)}, new(pb.PutResponse))
}

func (d *processDriver) read(c *client, timeout time.Duration) (int64, error) {
	var response pb.RangeResponse
	err := d.call(c, timeout, rpc.Range, &pb.RangeRequest{Key: []byte(key), Serializable: true}, &response)
	return response.GetHeader().GetRevision(), err
}

func (d *processDriver) watch(ctx context.Context, c *client, key string) <-chan update {
	updates := make(chan update)
	receive := func(outcome string) {
		var response pb.WatchResponse
		err := decode(outcome, "MORE ", &response)
		forward(ctx, updates, &response, err)
	}
	create := oracle.Watch(&pb.WatchCreateRequest{Key: []byte(key), ProgressNotify: true})
	testkit.Must(d.t, d.start(c, 2*testkit.Timeout, rpc.Watch, receive, create, oracle.ProgressRequest()))
	return updates
}
