package image

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"kvd"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// anyUser is a user ID that the image does not know.
const anyUser = 54321

// containers numbers the containers of this process.
var containers atomic.Int64

// archive returns the path of the archive with all architectures, or skips the test.
func archive(t *testing.T) string {
	t.Helper()
	path := os.Getenv("KVD_TEST_IMAGE")
	if path == "" {
		t.Skip(`KVD_TEST_IMAGE is not set; run "make ci SUITE=packages/image"`)
	}
	testkit.RequireRoot(t)
	testkit.Need(t, "runc, skopeo, curl", "runc", "skopeo", "curl")
	return path
}

// version returns kvd's version, which is one of the image's tags.
func version() string {
	v, _ := kvd.Release(os.Getenv("VERSION"), "")
	return v
}

// etcdTag returns the image's tag in etcd's style.
func etcdTag() string { return member.EtcdVersion + "-kvd." + version() }

// image is an unpacked image.
type image struct {
	rootFS string
	mounts []mount // of the host's libraries, for etcd
	Config struct {
		Cmd, Env   []string
		WorkingDir string
	}
}

// kvdImage unpacks the image for this machine.
func kvdImage(t *testing.T) image {
	return unpack(t, "oci-archive:"+archive(t)+":"+etcdTag(), runtime.GOARCH)
}

// unpack unpacks an image with skopeo, which verifies its structure and digests.
func unpack(t *testing.T, reference, arch string) image {
	t.Helper()
	blobs := t.TempDir()
	testkit.Output(t, "skopeo", "--insecure-policy", "--override-arch="+arch, "copy", reference, "dir:"+blobs)
	type descriptor struct{ Digest string }
	path := func(d descriptor) string { return filepath.Join(blobs, strings.TrimPrefix(d.Digest, "sha256:")) }
	var manifest struct {
		Config descriptor
		Layers []descriptor
	}
	testkit.Must(t, json.Unmarshal([]byte(testkit.Read(t, filepath.Join(blobs, "manifest.json"))), &manifest))
	img := image{rootFS: volume(t, 0, 0o755)}
	testkit.Must(t, json.Unmarshal([]byte(testkit.Read(t, path(manifest.Config))), &img))
	for _, layer := range manifest.Layers {
		testkit.Output(t, "tar", "-xf", path(layer), "-C", img.rootFS)
	}
	return img
}

// etcdImage returns an equivalent of etcd's image, with a real etcd in /usr/local/bin.
func etcdImage(t *testing.T, etcd oracle.Binary) image {
	img := image{rootFS: volume(t, 0, 0o755), mounts: []mount{bind(etcd.Path, "/usr/local/bin/etcd", "ro")}}
	img.Config.Env = []string{"PATH=/usr/local/bin"}
	img.Config.WorkingDir = "/"
	for _, dir := range testkit.Value(filepath.Glob("/lib*"))(t) {
		img.mounts = append(img.mounts, bind(dir, dir, "ro"))
	}
	return img
}

// volume returns a new directory with an owner and a mode.
func volume(t *testing.T, user int, mode os.FileMode) string {
	dir := testkit.MkdirAs(t, user, t.TempDir(), "volume")
	testkit.Must(t, os.Chmod(dir, mode))
	return dir
}

// mount is a mount in the format of the OCI runtime specification.
type mount struct {
	Source      string   `json:"source"`
	Destination string   `json:"destination"`
	Type        string   `json:"type"`
	Options     []string `json:"options,omitempty"`
}

func bind(source, destination, mode string) mount {
	return mount{source, destination, "bind", []string{"rbind", mode}}
}

// pod describes a container. It has no capabilities.
type pod struct {
	image   image
	network string // the name of a network namespace
	user    int
	command []string // if empty, the image's
	env     []string
	mounts  []mount

	writable bool // whether the root file system is
}

// container is a running pod.
type container struct {
	t      *testing.T
	pod    pod
	id     string
	bundle string
	log    testkit.Log
	exited chan struct{}
	err    error // the result of runc, once exited is closed
}

// start runs the pod until it is stopped or the test ends.
func (p pod) start(t *testing.T) *container {
	t.Helper()
	c := &container{
		t: t, pod: p, bundle: t.TempDir(), exited: make(chan struct{}),
		id: fmt.Sprintf("kvd-test-%d-%d", os.Getpid(), containers.Add(1)),
	}
	testkit.Must(t, os.WriteFile(filepath.Join(c.bundle, "config.json"), testkit.Value(json.Marshal(p.spec()))(t), 0o600))
	cmd := c.runc(context.Background(), "run", "--bundle", c.bundle, c.id)
	cmd.Stdout, cmd.Stderr = &c.log, &c.log
	testkit.Must(t, cmd.Start())
	go func() {
		c.err = cmd.Wait()
		close(c.exited)
	}()
	t.Cleanup(func() {
		// runc cannot signal a container that it is still creating.
		testkit.Eventually(t, "the container exits", func() bool {
			return !c.running() || c.runc(context.Background(), "kill", c.id, "KILL").Run() == nil && !c.running()
		})
		if t.Failed() {
			t.Logf("the log of %q:\n%s", p.command, &c.log)
		}
	})
	return c
}

// retry runs a command in a new container of the pod until it succeeds, and returns its output.
func (p pod) retry(t *testing.T, command ...string) (out string) {
	t.Helper()
	p.command = command
	testkit.Retry(t, "run a container", func(context.Context) (err error) {
		out, err = p.start(t).wait()
		return err
	})
	return out
}

// spec returns the pod's configuration for runc.
func (p pod) spec() map[string]any {
	command := p.command
	if len(command) == 0 {
		command = p.image.Config.Cmd
	}
	return map[string]any{
		"ociVersion": "1.0.2",
		"root":       map[string]any{"path": p.image.rootFS, "readonly": !p.writable},
		"process": map[string]any{
			"args":            command,
			"env":             slices.Concat(p.image.Config.Env, p.env, oracle.TimeoutEnv(nil)),
			"cwd":             p.image.Config.WorkingDir,
			"user":            map[string]int{"uid": p.user, "gid": p.user},
			"capabilities":    map[string]any{},
			"noNewPrivileges": true,
		},
		"mounts": slices.Concat([]mount{{"proc", "/proc", "proc", nil}, {"tmpfs", "/dev", "tmpfs", []string{"mode=755"}}}, p.image.mounts, p.mounts),
		"linux": map[string]any{"namespaces": []map[string]string{
			{"type": "pid"},
			{"type": "mount"},
			{"type": "ipc"},
			{"type": "uts"},
			{"type": "network", "path": oracle.NamespacePath(p.network)},
		}},
	}
}

func (c *container) runc(ctx context.Context, args ...string) *exec.Cmd {
	return exec.CommandContext(ctx, "runc", append([]string{"--root", filepath.Join(c.bundle, "state")}, args...)...)
}

func (c *container) running() bool {
	select {
	case <-c.exited:
		return false
	default:
		return true
	}
}

// wait waits for the container to exit, and returns its output and the result of runc.
func (c *container) wait() (string, error) {
	c.t.Helper()
	testkit.Receive(c.t, "the container exits", c.exited)
	return c.log.String(), c.err
}

// stop sends SIGTERM, as the kubelet does, and waits for the container to exit.
func (c *container) stop() error {
	c.t.Helper()
	testkit.Must(c.t, c.runc(c.t.Context(), "kill", c.id, "TERM").Run())
	_, err := c.wait()
	return err
}

// exec runs a command in the container, as "kubectl exec" does, and returns its standard output.
func (c *container) exec(command ...string) (string, error) {
	var errs strings.Builder
	cmd := c.runc(c.t.Context(), append([]string{"exec", c.id}, command...)...)
	cmd.Stderr = &errs
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", command, err, &errs)
	}
	return string(out), nil
}

// retry runs a command in the container until it succeeds.
func (c *container) retry(command ...string) (out string) {
	c.t.Helper()
	testkit.Retry(c.t, "run a command in the container", func(context.Context) (err error) {
		out, err = c.exec(command...)
		return err
	})
	return out
}

// probe waits until an HTTP request from the container's network namespace succeeds.
func (c *container) probe(url string) {
	c.t.Helper()
	testkit.Eventually(c.t, "probe "+url, func() bool {
		if !c.running() {
			c.t.Fatalf("the container exited: %v", c.err)
		}
		return exec.Command("ip", "netns", "exec", c.pod.network, "curl", "--fail", "--noproxy", "*", "--max-time", "15", url).Run() == nil
	})
}
