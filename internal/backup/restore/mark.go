package restore

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// markVersion is an arbitrary number below every version of a key.
const markVersion = -0x6b7664

// Mark returns a comparison that is always true. Package putback adds it to its transactions so
// that they can be recognized in the log. A search skips such transactions. Otherwise, a command
// that undoes the latest change would undo its own work when it is repeated.
func Mark(key []byte) *pb.Compare {
	return &pb.Compare{
		Key: key, Target: pb.Compare_VERSION, Result: pb.Compare_GREATER,
		TargetUnion: &pb.Compare_Version{Version: markVersion},
	}
}

func isMarked(txn *pb.TxnRequest) bool {
	return slices.ContainsFunc(txn.GetCompare(), func(c *pb.Compare) bool { return c.GetVersion() == markVersion })
}
