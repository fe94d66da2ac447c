package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// nobody is an address at which nothing listens.
const nobody = "127.0.0.1:1"

// backup runs the script of kvd-backup.service, which finds kvctl and a kvd that
// takes every snapshot for sound.
func backup(t *testing.T, dir, endpoint string) (said string, err error) {
	t.Helper()
	bin := t.TempDir()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{"kvctl": fmt.Sprintf("%s=1 exec %s \"$@\"", asKvctl, self), "kvd": "exit 0"} {
		if err := os.WriteFile(filepath.Join(bin, name), []byte("#!/bin/sh\n"+text+"\n"), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	limit := "1m" // the machine may be busy
	if endpoint == nobody {
		limit = "1s"
	}
	cmd := exec.CommandContext(t.Context(), "sh", "../../packaging/kvd-backup")
	cmd.Env = []string{"PATH=" + bin + ":" + os.Getenv("PATH"), "KVD_BACKUP_DIR=" + dir, "KVCTL_ENDPOINTS=" + endpoint, "KVCTL_COMMAND_TIMEOUT=" + limit}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// Before somebody deletes keys to make room is when a backup is wanted.
func TestABackupIsTakenWhenTheQuotaIsFull(t *testing.T) {
	full, corrupt := newFakes(t)
	full.full = true
	dir := t.TempDir()
	if said, err := backup(t, dir, full.addr); err != nil || !strings.Contains(said, "is verified") {
		t.Errorf("%v\n%s", err, said)
	}
	for endpoint, reason := range map[string]string{corrupt.addr: "corrupt", nobody: "does not answer"} {
		if said, err := backup(t, dir, endpoint); err == nil || !strings.Contains(said, reason) {
			t.Errorf("%v, without %q:\n%s", err, reason, said)
		}
	}
	full.size = 1 << 60 // more than any disk has
	if said, err := backup(t, dir, full.addr); err == nil || !strings.Contains(said, "would fill the disk") {
		t.Errorf("a snapshot that has no room:\n%s", said)
	}
	if files, _ := filepath.Glob(filepath.Join(dir, "*")); len(files) != 1 {
		t.Errorf("there are %q", files)
	}
}

// wantsUser is a member with authentication on, asked by somebody whom it does not know.
type wantsUser struct {
	pb.UnimplementedMaintenanceServer
}

func (wantsUser) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return nil, rpctypes.ErrGRPCUserEmpty
}

func TestABackupWithoutAUserDoesNotBlameTheMember(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	pb.RegisterMaintenanceServer(server, wantsUser{})
	go server.Serve(l)
	defer server.Stop()
	said, err := backup(t, t.TempDir(), l.Addr().String())
	if err == nil || !strings.Contains(said, `=root" to system-users`) || strings.Contains(said, "does not answer") {
		t.Errorf("%v\n%s", err, said)
	}
}
