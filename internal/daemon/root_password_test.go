package daemon

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/config"
	"kvd/internal/testkit"
)

// passwordFlags returns the flags for a new password file.
func passwordFlags(t *testing.T, content string) []string {
	file := filepath.Join(t.TempDir(), "password")
	testkit.Must(t, os.WriteFile(file, []byte(content), 0o600))
	return []string{"--initial-root-password-file=" + file, "--bcrypt-cost=4"}
}

func dialAsRoot(t *testing.T, d *instance, password string) (*clientv3.Client, error) {
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{d.client(t)}, Username: "root", Password: password, Logger: zap.NewNop(), DialTimeout: testkit.Timeout,
	})
	if err == nil {
		t.Cleanup(func() { c.Close() })
	}
	return c, err
}

func requireSecured(t *testing.T, d *instance) {
	t.Helper()
	if _, err := d.dial(t).Get(t.Context(), "key", clientv3.WithSerializable()); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Fatalf("an anonymous read has returned the error %v", err)
	}
}

func requireOpen(t *testing.T, d *instance) {
	t.Helper()
	get(t, d.dial(t), "key")
	if !d.log.has("initial-root-password-file was not used, because the cluster is not new") {
		t.Error("the member has not reported the unused file")
	}
}

func TestRootPasswordFileActsOnlyOnce(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	d := start(t, flags(dir, passwordFlags(t, "first secret\n")...)...)
	requireSecured(t, d)
	testkit.Must(t, d.stop(t))
	if d.log.has("first secret") || d.log.has("was not used") {
		t.Error("the log has the password, or calls it unused")
	}

	d = start(t, flags(dir, "--initial-root-password-file=/deleted")...)
	testkit.Must(t, d.stop(t))

	d = start(t, flags(dir, passwordFlags(t, "second secret")...)...)
	root := testkit.Value(dialAsRoot(t, d, "first secret"))(t)
	testkit.Value(root.AuthDisable(t.Context()))(t)
	testkit.Must(t, d.stop(t))
	requireOpen(t, start(t, flags(dir, passwordFlags(t, "first secret")...)...))
}

func TestMemberWithDataKeepsARootPasswordWithSpaces(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	d := start(t, flags(dir, passwordFlags(t, "secret")...)...)
	root := testkit.Value(dialAsRoot(t, d, "secret"))(t)
	testkit.Value(root.UserChangePassword(t.Context(), "root", "secret "))(t)
	testkit.Must(t, d.stop(t))

	args := flags(dir, passwordFlags(t, "secret \n")...)
	if found := Validate(configured(t, args...)); len(found) > 0 {
		t.Errorf("the check has found %v", found)
	}
	testkit.Value(dialAsRoot(t, start(t, args...), "secret "))(t)
}

func TestRootPasswordFileLeavesExistingAndRestoredDataAlone(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	option := passwordFlags(t, "secret")
	testkit.Must(t, start(t, flags(dir)...).stop(t))
	d := start(t, flags(dir, option...)...)
	requireOpen(t, d)

	h := newThreeHosts(t)
	h.restore(t, saveSnapshot(t, d), 0, 0, 1) // Without keys or a revision bump, the data looks new.
	h.run(t, 0, option...)
	requireOpen(t, h.run(t, 1, option...))
}

func TestRootPasswordFileOfAnAddedMemberIsNotUsed(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	first := h.run(t, 0, "--initial-cluster=m0="+h.urls[0])
	testkit.Value(first.dial(t).MemberAdd(t.Context(), h.urls[1:2]))(t)
	cluster := fmt.Sprintf("--initial-cluster=m0=%s,m1=%s", h.urls[0], h.urls[1])
	requireOpen(t, h.run(t, 1, append(passwordFlags(t, "secret"), cluster, "--initial-cluster-state=existing")...))
}

func TestMembersAgreeOnOneRootPassword(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	var all []*instance
	for i := range 3 {
		all = append(all, h.run(t, i, passwordFlags(t, fmt.Sprint("secret", i))...))
	}
	accepted := 0
	for i, d := range all {
		requireSecured(t, d)
		_, err := dialAsRoot(t, all[0], fmt.Sprint("secret", i))
		if err == nil {
			accepted++
		}
		if warned := d.log.has("already has another password"); warned != errors.Is(err, rpctypes.ErrAuthFailed) {
			t.Errorf("member %d has warned: %t; its password gives the error %v", i, warned, err)
		}
	}
	if accepted != 1 {
		t.Errorf("%d passwords are accepted", accepted)
	}
}

func TestInitialMemberWithoutTheOptionNeverServesAnonymousClients(t *testing.T) {
	t.Parallel()
	for name, timeouts := range map[string][2]string{"it leads": {"500", "10000"}, "it follows": {"10000", "500"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newThreeHosts(t)
			// The high cost delays the other member, so that this one publishes itself first.
			h.run(t, 1, append(passwordFlags(t, "secret"), "--bcrypt-cost=11", "--election-timeout="+timeouts[1])...)
			requireSecured(t, h.run(t, 0, "--election-timeout="+timeouts[0]))
		})
	}
}

func TestInitialMemberWithoutTheOptionStillWaitsAfterARestart(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	h.run(t, 1, append(passwordFlags(t, "secret"), "--bcrypt-cost=13", "--election-timeout=500")...)
	first := h.run(t, 0)
	first.log.wait(t, "published local member to cluster through raft", 0)
	testkit.Must(t, first.stop(t))
	requireSecured(t, h.run(t, 0))
}

func TestLateInitialMemberSecuresAClusterThatNeverHadAuthentication(t *testing.T) {
	t.Parallel()
	t.Run("the others lack the option", func(t *testing.T) {
		h := newThreeHosts(t)
		h.start(t, 0, 1)
		requireSecured(t, h.run(t, 2, passwordFlags(t, "secret")...))
	})
	t.Run("a client has written a key, a role and a user", func(t *testing.T) {
		h := newThreeHosts(t)
		open := h.start(t, 0, 1)[0]
		writeKey(t, open, "key")
		testkit.Value(open.dial(t).RoleAdd(t.Context(), "app"))(t)
		testkit.Value(open.dial(t).UserAddWithOptions(t.Context(), "app", "", &clientv3.UserAddOptions{NoPassword: true}))(t)
		late := h.run(t, 2, passwordFlags(t, "secret")...)
		requireSecured(t, late)
		if get(t, testkit.Value(dialAsRoot(t, late, "secret"))(t), "key") == "" {
			t.Error("the key is gone")
		}
	})
	t.Run("authentication was disabled", func(t *testing.T) {
		h := newThreeHosts(t)
		option := passwordFlags(t, "secret")
		h.run(t, 0, option...)
		root := testkit.Value(dialAsRoot(t, h.run(t, 1, option...), "secret"))(t)
		testkit.Value(root.AuthDisable(t.Context()))(t)
		requireOpen(t, h.run(t, 2, option...))
	})
}

func TestUnusableRootPasswordFileFailsAFirstStartWithoutQuorum(t *testing.T) {
	t.Parallel()
	for want, option := range map[string][]string{
		"no such file": {"--initial-root-password-file=/missing"},
		"is empty":     passwordFlags(t, "\n"),
		"white space":  passwordFlags(t, "secret \n"),
	} {
		h := newThreeHosts(t)
		if found := Validate(h.config(t, 0, option...)); !strings.Contains(fmt.Sprint(found), want) {
			t.Errorf("the check has found %v, want %q", found, want)
		}
		err := h.run(t, 0, option...).wait(t)
		if _, isConfig := errors.AsType[*ConfigError](err); !isConfig || !strings.Contains(err.Error(), want) {
			t.Errorf("got the error %v, want a ConfigError with %q", err, want)
		}
		// The rejected start has not stored its initial-cluster.
		requireSecured(t, h.run(t, 0, append(passwordFlags(t, "secret"), "--initial-cluster=m0="+h.urls[0])...))
	}
}

func TestRootPasswordFileIsRejectedWithPlaintextPorts(t *testing.T) {
	c := configured(t, flags(t.TempDir(), append(passwordFlags(t, "secret"), "--listen-peer-urls=http://192.0.2.1:2380")...)...)
	testkit.Contains(t, fmt.Sprint(Validate(c)), "allow-insecure-listen")

	m := &memberRole{process: &process{config: c}, auth: testkit.Value(newAuthentication(c.Auth, nil))(t)}
	testkit.Must(t, m.checkRootPassword())
	m.plaintext.addresses = []string{"192.0.2.1:2380"}
	testkit.Contains(t, fmt.Sprint(m.checkRootPassword()), "allow-insecure-listen")
}

func TestSettingThatSuppliesNoPasswordFailsOnlyAFirstStart(t *testing.T) {
	t.Parallel()
	load := func(dir, environ string, more ...string) *config.Config {
		return testkit.Value(config.Load(flags(dir, more...), strings.Fields(environ), os.ReadFile))(t)
	}
	used := t.TempDir()
	testkit.Must(t, start(t, flags(used)...).stop(t))
	for _, c := range []struct{ environ, flag, want string }{
		{"ETCD_ROOT_PASSWORD=hunter22 ALLOW_NONE_AUTHENTICATION=yes", "", "does not read ETCD_ROOT_PASSWORD"},
		{"ETCD_ROOT_PASSWORD_FILE=/password", "", "does not read ETCD_ROOT_PASSWORD_FILE"},
		{"ETCD_ROOT_PASSWORD=", "", "does not read ETCD_ROOT_PASSWORD"},
		{"KVD_INITIAL_ROOT_PASSWORD_FILE=", "", "KVD_INITIAL_ROOT_PASSWORD_FILE is empty"},
		{"", "--initial-root-password-file=", "--initial-root-password-file is empty"},
	} {
		dir := t.TempDir()
		first := load(dir, c.environ, strings.Fields(c.flag)...)
		if found := fmt.Sprint(Validate(first)); !strings.Contains(found, c.want) {
			t.Fatalf("%+v: the check has found %s", c, found)
		}
		err := run(t, Inputs{Config: first}).wait(t)
		if _, isConfig := errors.AsType[*ConfigError](err); !isConfig || strings.Contains(err.Error(), "hunter22") {
			t.Fatalf("%+v: got the error %v, want a ConfigError without the password", c, err)
		}
		testkit.Contains(t, err.Error(), c.want, "name that file in initial-root-password-file")

		advised := run(t, Inputs{Config: load(dir, c.environ, passwordFlags(t, "secret")...)})
		advised.ready(t)
		requireSecured(t, advised)
		testkit.Must(t, advised.stop(t))

		old := run(t, Inputs{Config: load(used, c.environ, strings.Fields(c.flag)...)})
		old.ready(t)
		testkit.Must(t, old.stop(t))
		if !old.log.has(c.want+", and the cluster is not new") || old.log.has("hunter22") {
			t.Errorf("%+v: the member with data has not warned, or has logged the password", c)
		}
	}
	run(t, Inputs{Config: load(t.TempDir(), "ETCD_ROOT_PASSWORD= ALLOW_NONE_AUTHENTICATION=yes")}).ready(t)
}
