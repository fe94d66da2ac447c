package offline

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/bootstrap"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// Contents summarizes a database.
type Contents struct {
	Revision     int64
	Log          peer.LogEnd // the last applied entry; zero if the database does not record its term
	Members      []member.Member
	Removed      []member.ID
	Predecessors []member.ClusterID
	Alarms       []*pb.AlarmMember
}

// ContentsOf reads a snapshot or the database of a stopped member. It fails if the file is not one
// that this version can restore. It does not verify the digest.
func ContentsOf(ctx context.Context, path string, o Options) (c Contents, err error) {
	file, err := o.open(ctx, path)
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	return readContents(file, path)
}

func readContents(file *store.File, path string) (c Contents, err error) {
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return c, err
	}
	defer reader.Close()
	if err := checkKnownFormat(file, reader, path); err != nil {
		return c, fmt.Errorf("%s: %w", path, err)
	}
	members, err := member.Load(reader)
	if err != nil {
		return c, fmt.Errorf("%s: %w", path, err)
	}
	v := members.View()
	c = Contents{Revision: mvcc.StoredRevision(reader), Members: v.Members(), Removed: v.RemovedIDs(), Predecessors: v.Predecessors()}
	if at := bootstrap.ConsistentIndexOf(reader); at.Term != 0 {
		c.Log = peer.LogEnd{Term: at.Term, Index: at.Index}
	}
	reader.Scan(store.Alarm, nil, nil, func(key, _ []byte) bool {
		if a := new(pb.AlarmMember); proto.Unmarshal(key, a) == nil {
			c.Alarms = append(c.Alarms, a)
		}
		return true
	})
	return c, nil
}

// LikelyCluster returns the ID that the database's cluster has if it still consists of its initial members.
func (c Contents) LikelyCluster() member.ClusterID {
	var ids []member.ID
	for _, m := range c.Members {
		ids = append(ids, m.ID)
	}
	return member.ClusterIDOf(ids)
}
