package putback

import (
	"context"
	"errors"
	"fmt"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/rpc"
)

// rowOverhead is the database space that a key needs besides its name and value, rounded up.
const rowOverhead = 80

// CheckQuota returns an error if the plan's writes would exceed the cluster's quota, because the
// cluster would then reject writes from all clients. It returns nil if the cluster does not report
// its quota.
func (p *Plan) CheckQuota(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	s, _ := p.cluster.Maintenance.Status(ctx, &pb.StatusRequest{}) // Some versions of etcd respond only to root.
	needed := p.Bytes + p.Bytes/8 + int64(p.Writes)*rowOverhead    // Pages are not filled completely.
	free := max(s.GetDbSizeQuota()-s.GetDbSizeInUse(), 0)
	if s.GetDbSizeQuota() <= 0 || needed <= free {
		return nil
	}
	return fmt.Errorf("the keys need about %s, but only %s of the quota of %s is free, "+
		"and a full database stops all writers; nothing has been changed. "+
		"Deleted and overwritten keys take space until the history is compacted: "+
		"run \"kvctl compaction --physical %d\" and try again; if that frees too little, raise quota-backend-bytes",
		humanize.Bytes(uint64(needed)), humanize.Bytes(uint64(free)), humanize.Bytes(uint64(s.GetDbSizeQuota())),
		s.GetHeader().GetRevision())
}

// ErrNamespace means that the endpoint shows keys under different names than the cluster stores, as
// a proxy with a namespace does.
var ErrNamespace = errors.New("the endpoint does not show the keys under the names that they have in the backup, " +
	"as with a proxy that has a namespace")

// CheckNames returns ErrNamespace if the keys would be written under other names than those in the
// source. The source must be a state of the same cluster, at the given revision.
//
// A kvd proxy reports its namespace. To detect other proxies, CheckNames compares the endpoint's
// key count at that revision with the source's. This works only if the cluster still has the
// revision.
func (c Cluster) CheckNames(ctx context.Context, source Source, revision int64, prefix string) error {
	r := countRequest(prefix)
	r.Revision = revision
	then, err := source.Range(r)
	if err != nil {
		return err
	}
	now, err := callWithRetry(metadata.AppendToOutgoingContext(ctx, rpc.RejectNamespaceKey, "true"), c.KV.Range, r)
	switch {
	case is(err, rpctypes.ErrCompacted), is(err, rpctypes.ErrFutureRev):
		return nil
	case status.Code(err) == codes.FailedPrecondition, err == nil && now.GetCount() != then.GetCount():
		return ErrNamespace
	}
	return rpctypes.Error(err)
}
