package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
	"kvd/test/oracle"
)

// A command is one run of a program. Its CPU time counts if it is timed.
type command struct {
	name    string // kvctl or kvd, also if etcd's program stands in
	path    string
	args    []string
	flags   []string // follow args
	env     []string
	input   []byte
	logins  int // each of which makes the server hash a password
	maxExit int // the highest exit status that is no failure

	// until, if set, is polled with the number of lines printed. The command is killed once it returns true.
	until func(lines int) bool
}

// ctl returns a command of kvctl or etcdctl for the turn's server. line is split at spaces, and more is not.
func (t *turn) ctl(line string, more ...string) command {
	flags := []string{"--endpoints=" + t.server.ClientURL, "--command-timeout=2m", "--dial-timeout=1m"}
	if t.server.TLS != nil {
		flags = append(flags, "--cacert="+t.bench.certificate.TrustedCAFile)
	}
	c := command{name: "kvctl", path: t.subject.ctl, args: append(strings.Fields(line), more...), flags: flags}
	if t.login.name != "" {
		c.flags, c.logins = append(flags, "--user="+t.login.name+":"+password), 1
	}
	return c
}

// utl returns a command of kvd or etcdutl.
func (t *turn) utl(line string, more ...string) command {
	return command{name: "kvd", path: t.subject.utl, args: append(strings.Fields(line), more...)}
}

// output is what a command has printed. It is safe for concurrent use.
type output struct {
	mu     sync.Mutex
	chunks [][]byte // One buffer would be copied as it grows, and slow the command.
	lines  int
	size   int
}

func (o *output) Write(data []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.chunks = append(o.chunks, bytes.Clone(data))
	o.lines += bytes.Count(data, []byte("\n"))
	o.size += len(data)
	return len(data), nil
}

func (o *output) lineCount() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.lines
}

// run runs a command, and returns its standard output.
func (t *turn) run(c command) []byte {
	ctx, kill := context.WithCancel(t.ctx)
	defer kill()
	var stdout output
	var stderr bytes.Buffer
	line, stop := slices.Concat([]string{c.path}, c.args, c.flags), syscall.SIGKILL
	if t.perfPath != "" && t.isTiming.Load() {
		line, stop = t.underPerf(line), syscall.SIGTERM // perf then ends the command, and completes its file.
	}
	cmd := exec.CommandContext(ctx, line[0], line[1:]...)
	cmd.Cancel = func() error { return cmd.Process.Signal(stop) }
	cmd.Env = slices.DeleteFunc(oracle.Environment(), func(v string) bool { return strings.HasPrefix(v, "KVCTL_") })
	cmd.Env = append(cmd.Env, c.env...)
	cmd.Dir, cmd.Stdin, cmd.Stdout, cmd.Stderr = t.dir, bytes.NewReader(c.input), &stdout, &stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: stop}
	t.must(cmd.Start())
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	isDone := false
	for c.until != nil && !isDone && len(exited) == 0 {
		t.must(clock.Sleep(ctx, time.Millisecond))
		isDone = c.until(stdout.lineCount())
	}
	if isDone {
		kill()
	}
	err := <-exited
	code := cmd.ProcessState.ExitCode()
	isExpected := isDone || c.until == nil && code >= 0 && code <= c.maxExit
	t.want(isExpected, "%s %.200s: %v: %.500s", c.name, strings.Join(c.args, " "), err, stderr.Bytes())
	if t.isTiming.Load() {
		t.children.Add(int64(cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()))
	}
	t.record(c.name+" "+strings.Join(c.args[:min(len(c.args), 2)], " "), work{processes: 1, passwords: c.logins})
	return bytes.Join(stdout.chunks, nil)
}

// callKvctl runs the command that makes an RPC.
func callKvctl(t *turn, _ method, req proto.Message) answer {
	c := kvctlFor(t, req)
	if get, ok := req.(*pb.RangeRequest); ok && t.via == viaKvctl {
		if get.CountOnly {
			c.flags = append(c.flags, "-w", "fields")
			return answer{t.run(c), decodeCount}
		}
		return answer{t.run(c), decodeKeysAndValues}
	}
	c.flags = append(c.flags, "-w", "json")
	return answer{t.run(c), func(data []byte, into proto.Message) error { return json.Unmarshal(data, into) }}
}

func kvctlFor(t *turn, req proto.Message) command {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return t.ctl("get", slices.Concat(keyArgs(r.Key, r.RangeEnd), rangeFlags(r))...)
	case *pb.PutRequest:
		c := t.ctl("put", slices.Concat([]string{string(r.Key)}, flagIf(r.PrevKv, "--prev-kv"), flagIf(r.IgnoreValue, "--ignore-value"),
			flagIf(r.IgnoreLease, "--ignore-lease"), flagIf(r.Lease != 0, "--lease="+hex(r.Lease)))...)
		c.input = r.Value
		return c
	case *pb.DeleteRangeRequest:
		return t.ctl("del", slices.Concat(keyArgs(r.Key, r.RangeEnd), flagIf(r.PrevKv, "--prev-kv"))...)
	case *pb.CompactionRequest:
		return t.ctl("compaction --physical", fmt.Sprint(r.Revision))
	case *pb.LeaseGrantRequest:
		return t.ctl("lease grant", fmt.Sprint(r.TTL))
	case *pb.LeaseRevokeRequest:
		return t.ctl("lease revoke", hex(r.ID))
	case *pb.LeaseTimeToLiveRequest:
		return t.ctl("lease timetolive "+hex(r.ID), flagIf(r.Keys, "--keys")...)
	case *pb.LeaseLeasesRequest:
		return t.ctl("lease list")
	case *pb.MemberListRequest:
		return t.ctl("member list")
	case *pb.MemberAddRequest:
		return t.ctl("member add new --learner --peer-urls", r.PeerURLs...)
	case *pb.MemberUpdateRequest:
		return t.ctl("member update "+hex(r.ID)+" --peer-urls", r.PeerURLs...)
	case *pb.MemberRemoveRequest:
		return t.ctl("member remove", hex(r.ID))
	case *pb.MemberPromoteRequest:
		return t.ctl("member promote", hex(r.ID))
	case *pb.MoveLeaderRequest:
		return t.ctl("move-leader", hex(r.TargetID))
	case *pb.DefragmentRequest:
		return t.ctl("defrag")
	case *pb.AlarmRequest:
		if r.Action == pb.AlarmRequest_GET {
			return t.ctl("alarm list")
		}
		return t.ctl("alarm disarm")
	case *pb.DowngradeRequest:
		return t.ctl("downgrade " + strings.ToLower(r.Action.String()) + " " + r.Version)
	}
	return kvctlForAuth(t, req)
}

func kvctlForAuth(t *turn, req proto.Message) command {
	switch r := req.(type) {
	case *pb.AuthEnableRequest:
		return t.ctl("auth enable")
	case *pb.AuthDisableRequest:
		return t.ctl("auth disable")
	case *pb.AuthStatusRequest:
		return t.ctl("auth status")
	case *pb.AuthUserAddRequest:
		return t.ctl("user add --no-password", r.Name)
	case *pb.AuthUserDeleteRequest:
		return t.ctl("user delete", r.Name)
	case *pb.AuthUserGetRequest:
		return t.ctl("user get", r.Name)
	case *pb.AuthUserListRequest:
		return t.ctl("user list")
	case *pb.AuthUserChangePasswordRequest:
		c := t.ctl("user passwd --interactive=false", r.Name)
		c.input = []byte(r.Password + "\n")
		return c
	case *pb.AuthUserGrantRoleRequest:
		return t.ctl("user grant-role", r.User, r.Role)
	case *pb.AuthUserRevokeRoleRequest:
		return t.ctl("user revoke-role", r.Name, r.Role)
	case *pb.AuthRoleAddRequest:
		return t.ctl("role add", r.Name)
	case *pb.AuthRoleDeleteRequest:
		return t.ctl("role delete", r.Role)
	case *pb.AuthRoleGetRequest:
		return t.ctl("role get", r.Role)
	case *pb.AuthRoleListRequest:
		return t.ctl("role list")
	case *pb.AuthRoleGrantPermissionRequest:
		return t.ctl("role grant-permission", r.Name, "read", string(r.Perm.Key))
	case *pb.AuthRoleRevokePermissionRequest:
		return t.ctl("role revoke-permission", r.Role, string(r.Key))
	}
	panic(fmt.Sprintf("no command sends a %T", req))
}

func hex[N int64 | uint64](id N) string { return fmt.Sprintf("%x", id) }

func flagIf(isSet bool, flag string) []string {
	if isSet {
		return []string{flag}
	}
	return nil
}

func keyArgs(key, end []byte) []string {
	switch {
	case len(end) == 0:
		return []string{string(key)}
	case bytes.Equal(end, prefixEnd(string(key))):
		return []string{string(key), "--prefix"}
	}
	return []string{string(key), string(end)}
}

func rangeFlags(r *pb.RangeRequest) []string {
	number := func(name string, n int64) []string { return flagIf(n != 0, fmt.Sprintf("--%s=%d", name, n)) }
	target := strings.Replace(r.SortTarget.String(), "MOD", "MODIFY", 1)
	isSorted := r.SortOrder != pb.RangeRequest_NONE
	return slices.Concat(
		flagIf(r.KeysOnly, "--keys-only"), flagIf(r.CountOnly, "--count-only"), flagIf(r.Serializable, "--consistency=s"),
		flagIf(isSorted, "--sort-by="+target), flagIf(isSorted, "--order="+r.SortOrder.String()),
		number("limit", r.Limit), number("rev", r.Revision),
		number("min-mod-rev", r.MinModRevision), number("max-mod-rev", r.MaxModRevision),
		number("min-create-rev", r.MinCreateRevision), number("max-create-rev", r.MaxCreateRevision))
}

// decodeKeysAndValues reads the simple format of get.
func decodeKeysAndValues(data []byte, into proto.Message) error {
	resp, lines := into.(*pb.RangeResponse), bytes.Split(data, []byte("\n"))
	if len(lines)%2 == 0 {
		return fmt.Errorf("%d lines are not pairs of a key and a value", len(lines)-1)
	}
	for i := 0; i+1 < len(lines); i += 2 {
		resp.Kvs = append(resp.Kvs, &mvccpb.KeyValue{Key: lines[i], Value: lines[i+1]})
	}
	return nil
}

// decodeCount reads the fields format of get.
func decodeCount(data []byte, into proto.Message) (err error) {
	_, count, _ := strings.Cut(string(data), `"Count" : `)
	into.(*pb.RangeResponse).Count, err = strconv.ParseInt(strings.TrimSpace(count), 10, 64)
	return err
}
