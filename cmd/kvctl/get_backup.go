package main

import (
	"bytes"
	"context"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
)

// backupOptions holds the flags that make "get" read from a continuous backup instead of a cluster.
type backupOptions struct {
	at, target, keyFile, generation string
}

func (o *backupOptions) bind(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.StringVar(&o.target, "backup", "",
		"read from this continuous backup instead of a cluster, such as s3://BUCKET/PREFIX; requires the kvd binary")
	fs.StringVar(&o.at, "at", "", "with --backup: revision or point in time to read, such as 2026-12-18T14:03:00Z (default: the latest)")
	fs.StringVar(&o.keyFile, "backup-key-file", "", "with --backup: key file for an encrypted backup")
	fs.StringVar(&o.generation, "generation", "", "with --backup: generation to read, if two clusters have written to the backup")
}

func (o *backupOptions) wanted() bool { return *o != backupOptions{} }

// runGetFromBackup reads keys from a backup and prints them.
func runGetFromBackup(p *program, cmd *cobra.Command, o *getOptions, key string, opts []clientv3.OpOption) error {
	if o.backup.target == "" {
		return cli.Failf(cli.ExitBadArgs, "--at, --generation and --backup-key-file require --backup; "+
			"to read an earlier revision from the cluster, use --rev")
	}
	if _, err := p.prepare(cmd, getView{}); err != nil {
		return err
	}
	if err := o.checkFormat(p); err != nil {
		return err
	}
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	resp, err := clientv3.NewKVFromKVClient(backupKV{program: p, options: &o.backup}, nil).Get(ctx, key, opts...)
	if err != nil {
		return err
	}
	return o.print(p, resp)
}

// backupKV serves reads from a backup. It runs "kvd backup read", because kvctl does not contain
// the code that replays a backup.
type backupKV struct {
	pb.KVClient // always nil; only Range is called
	program     *program
	options     *backupOptions
}

// Range implements pb.KVClient.
func (k backupKV) Range(ctx context.Context, r *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	request, err := proto.Marshal(r)
	if err != nil {
		return nil, err
	}
	var response bytes.Buffer
	o := k.options
	args := []string{"backup", "read", "--at=" + o.at, "--backup-key-file=" + o.keyFile, "--generation=" + o.generation, "--", o.target}
	if err := k.program.runKvd(ctx, bytes.NewReader(request), &response, args...); err != nil {
		return nil, err
	}
	resp := &pb.RangeResponse{}
	return resp, proto.Unmarshal(response.Bytes(), resp)
}
