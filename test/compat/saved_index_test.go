package compat

import (
	"fmt"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestSavedIndexIsUsedUnlessEtcdOpenedTheDirectory(t *testing.T) {
	t.Parallel()
	const keys, inTxn = 100_000, 5000 // from so many on it is saved
	o := oracle.Options{DataDir: filepath.Join(t.TempDir(), "data"), Args: []string{fmt.Sprint("--max-txn-ops=", inTxn), "--log-format=json"}}
	m := oracle.Start(t, oracle.Kvd(t), o)
	kv := pb.NewKVClient(m.Dial())
	for first := 0; first < keys; first += inTxn {
		txn := &pb.TxnRequest{}
		for i := range inTxn {
			txn.Success = append(txn.Success, oracle.Op(&pb.PutRequest{Key: fmt.Append(nil, "many/", first+i)}))
		}
		testkit.Value(kv.Txn(t.Context(), txn))(t)
	}
	testkit.Value(kv.Put(t.Context(), &pb.PutRequest{Key: []byte("many/7"), Value: []byte("again")}))(t)
	before := stateOf(t, m)
	m.Stop()

	m = oracle.Start(t, oracle.Kvd(t), o)
	m.WaitLog(`"saved-index":true`)
	compareStates(t, before, stateOf(t, m))
	m.Stop()

	m = oracle.Start(t, oracle.Etcd(t), o)
	write(t, m)
	before = stateOf(t, m)
	m.Stop()

	m = oracle.Start(t, oracle.Kvd(t), o)
	m.WaitLog("the saved index is not used")
	compareStates(t, before, stateOf(t, m))
}
