package ship

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// TestKubernetesLoadTakesLittleSpace runs a member and its sender, in simulated time, under the load of a
// Kubernetes cluster with 100 nodes and 3,000 pods. It compares the size of the backup with the
// amount of data written. It simulates a quarter of an hour. The long run simulates a whole
// day, which takes three minutes of CPU time.
func TestKubernetesLoadTakesLittleSpace(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	hours := 0.25
	if testkit.IsLong() {
		hours = 24
	}
	synctest.Test(t, func(t *testing.T) {
		dir, h := t.TempDir(), newRealisticDataDir(t)
		h.SegmentBytes, h.KeepSegments = 64<<20, 5
		k := newKubernetes(h.start(t))
		stop := k.backUp(dir, nil, Options{Retention: Retention{All: 2, Daily: 30}}).stop
		k.written = 0 // The initial data is in the first snapshot.
		for begun := time.Now(); time.Since(begun) < time.Duration(hours*float64(time.Hour)); time.Sleep(time.Second) {
			k.second()
		}
		time.Sleep(2 * time.Hour) // Let the sender prune the segments that were merged.
		stop()
		history := map[backup.Kind]int64{}
		testkit.Must(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
			if err == nil && !d.IsDir() {
				info := testkit.Value(d.Info())(t)
				what, _, _ := strings.Cut(d.Name(), "-")
				history[backup.Kind(what)] += info.Size()
			}
			return err
		}))
		share := func(bytes int64) float64 { return 100 * float64(bytes) / float64(k.written) }
		t.Logf("%.1f MB were written in %d changes, of %.0f bytes each; the log of them takes %.1f %% of that, %d snapshots %.1f %%",
			float64(k.written)/1e6, k.changes, float64(k.written)/float64(k.changes), share(history[backup.KindSegment]), len(backuptest.History(t, dir).Generations[0].Snapshots), share(history[backup.KindSnapshot]))
		if share(history[backup.KindSegment]) > 8 {
			t.Error("the log takes more than 8 %")
		}
		if made, _ := backuptest.Rebuild(t, backuptest.History(t, dir), backup.PointInTime{}); made.Revision != k.View().Keys.Revision() {
			t.Errorf("the backup has revision %d, the member %d", made.Revision, k.View().Keys.Revision())
		}
		if hours >= 24 && share(history[backup.KindSegment]+history[backup.KindSnapshot]) > 15 {
			t.Error("all takes more than 15 %")
		}
	})
}

// kubernetes simulates the writes of a Kubernetes cluster, with objects in Kubernetes' encoding.
// Most writes renew node leases, every 10 seconds.
type kubernetes struct {
	*node
	random   *rand.Rand
	now      int // seconds
	uids     map[string]string
	pods     [3000]int // how many times each pod was replaced
	lease    int64     // the lease for new events
	revision []int64   // the revision at each minute, newest last

	written, changes int64
}

func newKubernetes(n *node) *kubernetes {
	k := &kubernetes{node: n, random: rand.New(rand.NewPCG(1, 1)), uids: map[string]string{}}
	for i := range 100 {
		k.nodeStatus(i)
	}
	for i := range k.pods {
		k.pod(i, 5)
	}
	for i := range 200 {
		k.endpoints(i)
	}
	return k
}

// second makes the writes of one second.
func (k *kubernetes) second() {
	k.now++
	for i := range 10 { // each node, every 10 s
		k.leaseOf("kube-node-lease", fmt.Sprintf("node-%d", k.now%10*10+i), "kubelet")
	}
	if k.now%2 == 0 {
		for _, who := range []string{"kube-controller-manager", "kube-scheduler", "cloud-controller-manager", "ingress-controller", "cert-manager-controller", "csi-provisioner", "csi-attacher", "csi-resizer"} {
			k.leaseOf("kube-system", who, who)
		}
	}
	if k.now%3 == 0 { // each node, every 5 minutes
		k.nodeStatus(k.now / 3 % 100)
	}
	if k.now%60 == 0 {
		k.minute()
	}
	if k.now%10 != 0 {
		return
	}
	i := k.random.IntN(len(k.pods)) // Replace a pod.
	k.change("/registry/pods/default/"+k.podName(i), nil, 0)
	k.pods[i]++
	for step := range 6 { // created, scheduled, network set up, containers started, ready, and terminating
		k.pod(i, step)
		k.event(i, step)
	}
	k.endpoints(i % 200)
	k.endpoints(i % 200)
}

// minute grants a lease for the next events, and compacts revisions that are older than 5 minutes.
func (k *kubernetes) minute() {
	k.lease++
	k.Do(&state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: k.lease, TTL: 3660}})
	if k.revision = append(k.revision, k.View().Keys.Revision()); k.now%300 == 0 && len(k.revision) > 5 {
		k.Do(&state.Request{Compaction: &pb.CompactionRequest{Revision: k.revision[len(k.revision)-6]}})
	}
}

// change writes an object as Kubernetes does, in a transaction that fails if the key has changed. A
// nil object deletes the key.
func (k *kubernetes) change(key string, object []byte, lease int64) {
	revision := int64(0)
	reply := testkit.Value(k.View().Range(&pb.RangeRequest{Key: []byte(key)}))(k.T)
	if len(reply.KVs) > 0 {
		revision = modRevision(k.T, reply.KVs[0])
	}
	do := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: object, Lease: lease}}}
	if object == nil {
		do = &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}}}
	}
	k.Do(&state.Request{Txn: &pb.TxnRequest{
		Compare: []*pb.Compare{{Target: pb.Compare_MOD, Key: []byte(key), TargetUnion: &pb.Compare_ModRevision{ModRevision: revision}}},
		Success: []*pb.RequestOp{do},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key)}}}},
	}})
	k.written += int64(len(key) + len(object))
	k.changes++
}

// message encodes fields as protobuf does: strings, messages and numbers.
func message(fields ...any) (b []byte) {
	for i, f := range fields {
		switch f := f.(type) {
		case string:
			b = binary.AppendUvarint(append(b, byte(min(i+1, 15))<<3|2), uint64(len(f)))
			b = append(b, f...)
		case []byte:
			b = binary.AppendUvarint(append(b, byte(min(i+1, 15))<<3|2), uint64(len(f)))
			b = append(b, f...)
		case int:
			b = binary.AppendUvarint(append(b, byte(min(i+1, 15))<<3), uint64(f))
		}
	}
	return b
}

// object encodes an object with the common metadata: names, UID and managed fields.
func (k *kubernetes) object(version, kind, space, name, owner, manager, fields string, rest ...any) []byte {
	created := message(1_790_000_000 + len(name)*7919)
	meta := message(name, "", space, "", k.uid(space+"/"+name), "", 0, created,
		message("Node", owner, k.uid(owner), "v1"), message("app", owner, "tier", manager),
		message(manager, "Update", version, message(1_800_000_000+k.now), "", "FieldsV1", message(fields)))
	return append([]byte("k8s\x00"), message(message(version, kind), message(append([]any{meta}, rest...)...))...)
}

// uid returns the UID of an object, which never changes.
func (k *kubernetes) uid(of string) string {
	if k.uids[of] == "" {
		h := k.hex(16)
		k.uids[of] = fmt.Sprintf("%s-%s-4%s-%s-%s", h[:8], h[8:12], h[13:16], h[16:20], h[20:])
	}
	return k.uids[of]
}

func (k *kubernetes) hex(bytes int) string {
	b := make([]byte, bytes)
	for i := range b {
		b[i] = byte(k.random.Uint32())
	}
	return hex.EncodeToString(b)
}

// timestamp returns an encoded time within the current second. If exact is true, it includes
// nanoseconds.
func (k *kubernetes) timestamp(exact bool) []byte {
	if exact {
		return message(1_800_000_000+k.now, k.random.IntN(1_000_000)*1000)
	}
	return message(1_800_000_000 + k.now)
}

func (k *kubernetes) leaseOf(space, name, manager string) {
	fields := `{"f:metadata":{"f:ownerReferences":{".":{},"k:{\"uid\":\"` + k.uid(name) + `\"}":{}}},"f:spec":{"f:holderIdentity":{},"f:leaseDurationSeconds":{},"f:renewTime":{}}}`
	k.change("/registry/leases/"+space+"/"+name, k.object("coordination.k8s.io/v1", "Lease", space, name, name, manager, fields, message(name, 40, "", k.timestamp(true))), 0)
}

func (k *kubernetes) nodeStatus(i int) {
	name, status := fmt.Sprintf("node-%d", i), []any{"8", "32Gi", "110", fmt.Sprintf("10.0.%d.%d", i/250, i%250)}
	for _, c := range []string{"MemoryPressure", "DiskPressure", "PIDPressure", "Ready"} {
		status = append(status, message(c, "False", k.timestamp(false), message(1_790_000_000+i), "KubeletHas"+c, "kubelet has the condition "+c))
	}
	for image := range 50 { // Most images are on all nodes.
		which := (image + i/10) % 70
		name := fmt.Sprintf("registry.example.com/team/service-%d", which)
		status = append(status, message(name+"@sha256:"+k.uid(name)+k.uid(name+" second half"), fmt.Sprintf("%s:v1.%d", name, which), 50_000_000+which*77_777))
	}
	k.change("/registry/minions/"+name, k.object("v1", "Node", "", name, name, "kubelet", `{"f:status":{"f:conditions":{"k:{\"type\":\"Ready\"}":{"f:lastHeartbeatTime":{}}},"f:images":{}}}`, message(status...)), 0)
}

func (k *kubernetes) podName(i int) string {
	return fmt.Sprintf("service-%d-%s", i%200, k.uid(fmt.Sprint("pod ", i, " ", k.pods[i]))[:8])
}

// pod writes a pod at the given step of its lifecycle.
func (k *kubernetes) pod(i, step int) {
	name, owner := k.podName(i), fmt.Sprintf("service-%d", i%200)
	fields := `{"f:metadata":{"f:generateName":{},"f:labels":{".":{},"f:app":{},"f:pod-template-hash":{}},"f:ownerReferences":{}},"f:spec":{"f:containers":{"k:{\"name\":\"main\"}":{".":{},"f:env":{},"f:image":{},"f:imagePullPolicy":{},"f:livenessProbe":{},"f:name":{},"f:ports":{},"f:readinessProbe":{},"f:resources":{},"f:terminationMessagePath":{}}},"f:dnsPolicy":{},"f:enableServiceLinks":{},"f:restartPolicy":{},"f:schedulerName":{},"f:securityContext":{},"f:terminationGracePeriodSeconds":{}}}`
	spec := []any{"registry.example.com/team/" + owner + ":v1.2.3"}
	for v := range 20 { // the same for all pods of a service
		spec = append(spec, message("SERVICE_SETTING_"+fmt.Sprint(v), k.uid(fmt.Sprint(owner, " setting ", v)), "/etc/service/volume-"+fmt.Sprint(v), "ConfigMap"))
	}
	status := []any{"Running"}
	for c := range step {
		status = append(status, message([]string{"PodScheduled", "Initialized", "PodReadyToStartContainers", "ContainersReady", "Ready"}[c%5], "True", k.timestamp(false)))
	}
	if step > 2 {
		status = append(status, fmt.Sprintf("10.1.%d.%d", i/250, i%250), message("containerd://"+k.uid(name+" container")+k.uid(name+" image"), k.timestamp(false)))
	}
	k.change("/registry/pods/default/"+name, k.object("v1", "Pod", "default", name, owner, "kubelet", fields, message(spec...), message(status...)), 0)
}

func (k *kubernetes) endpoints(service int) {
	name := fmt.Sprintf("service-%d", service)
	var all []any
	for i := service; i < len(k.pods); i += 200 {
		all = append(all, message(fmt.Sprintf("10.1.%d.%d", i/250, i%250), fmt.Sprintf("node-%d", i%100), message("Pod", "default", k.podName(i), k.uid("default/"+k.podName(i)))))
	}
	k.change("/registry/endpointslices/default/"+name, k.object("discovery.k8s.io/v1", "EndpointSlice", "default", name, name, "endpointslice-controller", `{"f:addressType":{},"f:endpoints":{},"f:ports":{}}`, message(all...)), 0)
}

func (k *kubernetes) event(pod, step int) {
	name := k.podName(pod) + "." + k.hex(8)
	what := []string{"Scheduled", "Pulling", "Pulled", "Created", "Started", "Killing"}[step%6]
	k.change("/registry/events/default/"+name, k.object("v1", "Event", "default", name, k.podName(pod), "kubelet", `{"f:count":{},"f:firstTimestamp":{},"f:involvedObject":{},"f:lastTimestamp":{},"f:message":{},"f:reason":{},"f:source":{},"f:type":{}}`,
		message("Pod", "default", k.podName(pod), k.uid("default/"+k.podName(pod)), "v1", "spec.containers{main}"), what,
		fmt.Sprintf("%s container main of service-%d in %d.%03ds", what, pod%200, k.random.IntN(9), k.random.IntN(1000)), message("kubelet", fmt.Sprintf("node-%d", pod%100)), k.timestamp(false), k.timestamp(false), 1, "Normal"), k.lease)
}

func modRevision(t testing.TB, kv []byte) int64 {
	parsed := testkit.Value(mvcc.Parse(kv))(t)
	return parsed.Mod
}
