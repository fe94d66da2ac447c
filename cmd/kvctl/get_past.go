package main

import (
	"bytes"
	"context"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
)

// pastOptions are the flags with which "get" reads a continuous backup and not a cluster.
type pastOptions struct {
	at, target, keyFile, generation string
	cache                           time.Duration
}

// defaultBackupCache is also kvd's default.
const defaultBackupCache = 5 * time.Minute

func (o *pastOptions) bind(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.StringVar(&o.target, "backup", "", "read the continuous backup there, like s3://BUCKET/PREFIX, and no cluster; needs the program kvd")
	fs.StringVar(&o.at, "at", "", "with --backup: as of this time, like 2026-12-18T14:03:00Z, or revision (default: the newest)")
	fs.StringVar(&o.keyFile, "backup-key-file", "", "with --backup: file with the key of an encrypted backup")
	fs.StringVar(&o.generation, "generation", "", "with --backup: the generation to read, where two clusters have written to it")
	fs.DurationVar(&o.cache, "backup-cache", defaultBackupCache, "with --backup: how long a process of yours keeps the database for the next get; 0 drops it")
}

func (o *pastOptions) wanted() bool { return *o != pastOptions{cache: defaultBackupCache} }

// runGetPast reads keys as they were.
func runGetPast(p *program, cmd *cobra.Command, o *getOptions, key string, opts []clientv3.OpOption) error {
	if o.past.target == "" {
		return cli.Failf(cli.ExitBadArgs, "--at, --generation, --backup-cache and --backup-key-file need --backup, which says where the backup lies; a member is asked for an earlier revision with --rev")
	}
	if _, err := p.prepare(cmd, getAnswer{}); err != nil {
		return err
	}
	if err := o.checkFormat(p); err != nil {
		return err
	}
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	resp, err := clientv3.NewKVFromKVClient(pastKV{program: p, options: &o.past}, nil).Get(ctx, key, opts...)
	if err != nil {
		return err
	}
	return p.print(getAnswer{(*pb.RangeResponse)(resp), o.valueOnly})
}

// pastKV answers reads out of a backup. It lets kvd do that, which knows how to apply a log.
type pastKV struct {
	pb.KVClient // nil: nothing but Range is called
	program     *program
	options     *pastOptions
}

// Range implements pb.KVClient.
func (k pastKV) Range(ctx context.Context, r *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	request, err := proto.Marshal(r)
	if err != nil {
		return nil, err
	}
	var answer bytes.Buffer
	o := k.options
	args := []string{"backup", "read", "--at=" + o.at, "--backup-key-file=" + o.keyFile}
	if o.generation != "" { // flags that an older kvd does not know are passed only if they were given
		args = append(args, "--generation="+o.generation)
	}
	if o.cache != defaultBackupCache {
		args = append(args, "--backup-cache="+o.cache.String())
	}
	args = append(args, "--", o.target)
	if err := runKvd(ctx, k.program, bytes.NewReader(request), &answer, args...); err != nil {
		return nil, err
	}
	resp := &pb.RangeResponse{}
	return resp, proto.Unmarshal(answer.Bytes(), resp)
}
