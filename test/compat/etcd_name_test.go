package compat

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// linkedAs returns a link to a binary under another name.
func linkedAs(t *testing.T, b oracle.Binary, name string) oracle.Binary {
	link := filepath.Join(t.TempDir(), name)
	testkit.Must(t, os.Symlink(b.Path, link))
	return oracle.Binary{Name: b.Name + " as " + name, Path: link}
}

// dataDirChosenBy starts a server in an empty directory that holds only the file etcd.conf. It
// returns the name of the data directory that the server creates, or "" if the server exits first.
func dataDirChosenBy(t *testing.T, server oracle.Binary, args, environ string) string {
	dir := t.TempDir()
	client, peer := "http://"+testkit.FreeAddress(t), "http://"+testkit.FreeAddress(t)
	file := "name: file\ninitial-cluster: file=" + peer + "\n"
	cmd := exec.CommandContext(t.Context(), server.Path, strings.Fields(args)...)
	for option, url := range map[string]string{
		"listen-client-urls": client, "advertise-client-urls": client, "listen-peer-urls": peer, "initial-advertise-peer-urls": peer,
	} {
		file += fmt.Sprintf("%s: %s\n", option, url)
		cmd.Args = append(cmd.Args, "--"+option+"="+url)
	}
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "etcd.conf"), []byte(file), 0o600))
	cmd.Dir = dir
	cmd.Env = slices.Concat(oracle.Environment(), oracle.LowCPUEnv(), strings.Fields(environ))
	testkit.Must(t, cmd.Start())
	running, exited := context.WithCancel(context.Background())
	go func() {
		cmd.Wait()
		exited()
	}()
	var created []string
	testkit.Eventually(t, server.Name+" creates its data directory or exits", func() bool {
		created = testkit.Value(filepath.Glob(filepath.Join(dir, "*", "member")))(t)
		return len(created) > 0 || running.Err() != nil
	})
	cmd.Process.Kill()
	<-running.Done()
	if len(created) == 0 {
		return ""
	}
	return filepath.Base(filepath.Dir(created[0]))
}

func TestUnderEtcdsNameFlagsVariablesAndFileCombineAsInEtcd(t *testing.T) {
	t.Parallel()
	servers := []oracle.Binary{oracle.Etcd(t), linkedAs(t, oracle.Kvd(t), "etcd")}
	for _, c := range []struct{ args, environ, want string }{
		{"", "ETCD_NAME=a ETCD_DATA_DIR= ETCD_PORT=tcp://10.0.0.1:2379 STATE_DIRECTORY=state", "a.etcd"},
		{"--name=a", "ETCD_DATA_DIR=volume ETCD_VERSION=3.5.16", "volume"},
		{"--name=a", "ETCD_NAME=a", ""},
		{"--name=a", "ETCD_NAME=", ""},
		{"--name=a", "ETCD_MAX_WALS=many", ""},
		{"--name=a --data-dir=flag", "ETCD_NAME=b ETCD_MAX_WALS=many ETCD_CONFIG_FILE=etcd.conf", "file.etcd"},
		{"--config-file=etcd.conf", "ETCD_CONFIG_FILE=missing", "file.etcd"},
		{"--name=a", "ETCD_CONFIG_FILE=missing", ""},
	} {
		for _, server := range servers {
			if got := dataDirChosenBy(t, server, c.args, c.environ); got != c.want {
				t.Errorf("%s %s %s: the data directory is %q, want %q", c.environ, server.Name, c.args, got, c.want)
			}
		}
	}
}

func TestUnderEtcdsNameEveryFlagOfEtcd35To37IsAccepted(t *testing.T) {
	t.Parallel()
	ours := linkedAs(t, oracle.Kvd(t), "etcd")
	for _, etcd := range []oracle.Binary{oracle.Etcd35Latest(t), oracle.Etcd36(t), oracle.Etcd(t)} {
		help, _ := etcd.Run(t, "--help")
		args := []string{"--version"}
		for _, match := range regexp.MustCompile(`(?m)^  (--[a-z0-9-]+)`).FindAllStringSubmatch(help, -1) {
			if match[1] != "--version" {
				args = append(args, match[1]+"=1")
			}
		}
		if len(args) < 80 {
			t.Fatalf("found only %d flags in the help of %s:\n%s", len(args), etcd.Name, help)
		}
		if out, err := ours.Run(t, args...); err != nil {
			t.Errorf("the flags of %s: %v\n%s", etcd.Name, err, out)
		}
	}
}

func TestUnderEtcdsNamesVersionsBeginWithEtcdsLines(t *testing.T) {
	t.Parallel()
	build := regexp.MustCompile(`(?m)^(Git SHA|Go Version): .*$`)
	for _, c := range []struct {
		theirs, ours oracle.Binary
		argument     string
	}{
		{oracle.Etcd(t), oracle.Kvd(t), "--version"},
		{oracle.Etcdctl(t), oracle.Kvctl(t), "version"},
		{oracle.Etcdutl(t), oracle.Kvd(t), "version"},
	} {
		want := build.ReplaceAllString(c.theirs.MustRun(t, c.argument), "$1") + c.ours.Name
		got := build.ReplaceAllString(linkedAs(t, c.ours, c.theirs.Name).MustRun(t, c.argument), "$1")
		if !strings.HasPrefix(got, want) {
			t.Errorf("got:\n%s\nwant it to begin with:\n%s", got, want)
		}
	}
}

func TestUnderEtcdutlsNameNoServerStarts(t *testing.T) {
	t.Parallel()
	for _, etcdutl := range []oracle.Binary{oracle.Etcdutl(t), linkedAs(t, oracle.Kvd(t), "etcdutl")} {
		testkit.Contains(t, etcdutl.MustRun(t), "etcdutl [command]", "snapshot", "defrag", "hashkv", "migrate")
		if out, err := etcdutl.Run(t, "--name=a"); err == nil || !strings.Contains(out, "unknown flag") {
			t.Errorf("%s --name=a: %v\n%s", etcdutl.Name, err, out)
		}
	}
}
