package main

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/test/oracle"
)

// prints times a command of kvctl whose output must have each of the parts.
func prints(line string, parts ...string) func(*turn) {
	return func(t *turn) { t.each(func(t *turn, _ int) { t.contains(t.run(t.ctl(line)), parts...) }) }
}

// inspectionRows are the RPCs of Cluster and Maintenance that change nothing.
func inspectionRows() []row {
	return []row{
		{
			name: "member-list", covers: "MemberList, kvctl member list", where: "grpc json kvctl @ small; grpc @ three", n: 200,
			run: asks(&pb.MemberListRequest{Linearizable: true}, func(t *turn, r *pb.MemberListResponse) bool {
				return len(r.Members) == t.site.members
			}),
		},
		{
			name: "status", covers: "Status", where: "grpc json proxy @ small; grpc @ large", n: 200,
			run: asks(&pb.StatusRequest{}, func(t *turn, r *pb.StatusResponse) bool {
				return r.Leader != 0 && r.Header.Revision >= t.store.revision()
			}),
		},
		{
			name: "status", covers: "kvctl endpoint status", where: "kvctl @ small three", n: 2,
			run: prints("endpoint status --cluster", oracle.Version),
		},
		{
			name: "health", covers: "kvctl endpoint health", where: "kvctl @ small", n: 2,
			run: prints("endpoint health -w json", `"health":true`),
		},
		{name: "hash", covers: "Hash", where: "grpc @ small large; json @ small", n: 3, linear: true, run: asks(&pb.HashRequest{},
			func(t *turn, r *pb.HashResponse) bool { return r.Hash != 0 && r.Header.Revision >= t.store.revision() })},
		{name: "hashkv", covers: "HashKV", where: "grpc @ small large; json proxy @ small", n: 3, linear: true, run: func(t *turn) {
			asks(&pb.HashKVRequest{Revision: t.store.revision()}, func(t *turn, r *pb.HashKVResponse) bool {
				t.agree(r.Hash)
				return r.Hash != 0
			})(t)
		}},
		{name: "hashkv", covers: "kvctl endpoint hashkv", where: "kvctl @ small", n: 2, run: func(t *turn) {
			hash := call[*pb.HashKVResponse](t.direct(), &pb.HashKVRequest{Revision: t.store.revision()}).Hash
			prints(fmt.Sprint("endpoint hashkv --rev=", t.store.revision()), fmt.Sprint(hash))(t)
		}},
		{name: "snapshot", covers: "Snapshot", where: "grpc @ small large tls; json proxy @ small", linear: true, run: func(t *turn) {
			t.timed(func() {
				drain(t, &pb.SnapshotRequest{}, func(chunks []*pb.SnapshotResponse) {
					var parts [][]byte
					for _, c := range chunks {
						parts = append(parts, c.Blob)
					}
					t.work.hashedBytes = t.wantSnapshot(bytes.Join(parts, nil))
				})
			})
		}},
		{name: "snapshot-save", covers: "kvctl snapshot save", where: "kvctl @ small large", linear: true, run: func(t *turn) {
			t.timed(func() { t.run(t.ctl("snapshot save snapshot.db")) })
			data, err := os.ReadFile(filepath.Join(t.dir, "snapshot.db"))
			t.must(err)
			size := t.wantSnapshot(data)
			t.work.add(work{responses: 1, responseBytes: size, hashedBytes: size, fileBytes: size})
		}},
		{
			name: "alarm-list", covers: "Alarm, kvctl alarm list", where: everywhere, n: 60,
			run: asks(&pb.AlarmRequest{}, func(_ *turn, r *pb.AlarmResponse) bool { return r.Header != nil && len(r.Alarms) == 0 }),
		},
		{
			name: "downgrade-validate", covers: "Downgrade, kvctl downgrade validate", where: "grpc json kvctl @ small", n: 100,
			run: func(t *turn) {
				t.each(func(t *turn, _ int) { t.contains(t.send(&pb.DowngradeRequest{Version: "3.6"}).bytes, "3.7") })
			},
		},
	}
}

// wantSnapshot checks a snapshot's checksum, and that it can hold the store. It returns the size.
func (t *turn) wantSnapshot(data []byte) int {
	t.want(len(data) > t.store.size*t.store.ValueBytes, "the snapshot has only %d bytes", len(data))
	content := len(data) - sha256.Size
	t.want(sha256.Sum256(data[:content]) == [sha256.Size]byte(data[content:]), "the snapshot has a wrong checksum")
	return len(data)
}

func httpRows() []row {
	gets := func(name, path, part string) row {
		return row{name: name, where: "http @ small", n: 100, run: func(t *turn) {
			t.each(func(t *turn, _ int) { t.contains(t.get(path), part) })
		}}
	}
	const leaderMetric = "\netcd_server_has_leader 1\n"
	return []row{
		{name: "metrics", where: "http @ small three", n: 20, run: func(t *turn) {
			t.each(func(t *turn, _ int) { t.contains(t.get("/metrics"), leaderMetric) })
		}},
		{name: "metrics-gzip", where: "http @ small large three", n: 20, run: func(t *turn) {
			t.each(func(t *turn, _ int) {
				body := t.get("/metrics", "Accept-Encoding", "gzip")
				t.later(func() { t.contains(t.gunzip(body), leaderMetric) })
			})
		}},
		gets("health", "/health", `"health":"true"`),
		gets("livez", "/livez", "ok"),
		gets("readyz", "/readyz?exclude=disk_slow", "ok"),
		gets("version", "/version", oracle.Version),
	}
}

func defragRows() []row {
	const where = "grpc @ small large; json kvctl @ small"
	return []row{{name: "defrag", covers: "Defragment, kvctl defrag", where: where, linear: true, run: func(t *turn) {
		t.timed(func() { t.send(&pb.DefragmentRequest{}) })
		t.work.fileBytes = int(t.direct().status().DbSize)
		t.agree(call[*pb.HashKVResponse](t.direct(), &pb.HashKVRequest{Revision: t.store.revision()}).Hash)
	}}}
}

// clusterRows change the cluster, or discard history.
func clusterRows() []row {
	return []row{
		{
			name: "member-add-update-remove", where: "grpc json kvctl @ small", n: 10,
			covers: "MemberAdd, MemberUpdate, MemberRemove, kvctl member add, kvctl member update, kvctl member remove",
			run: func(t *turn) {
				t.each(func(t *turn, _ int) {
					first, second := []string{t.freeURL(false)}, []string{t.freeURL(false)} // The ID of a member is derived from its URL.
					id := call[*pb.MemberAddResponse](t, &pb.MemberAddRequest{PeerURLs: first, IsLearner: true}).Member.GetID()
					t.contains(t.send(&pb.MemberUpdateRequest{ID: id, PeerURLs: second}).bytes, second[0])
					expect(t, &pb.MemberRemoveRequest{ID: id}, func(r *pb.MemberRemoveResponse) bool { return len(r.Members) == 1 })
				})
			},
		},
		{name: "alarm-disarm", covers: "kvctl alarm disarm", where: "grpc kvctl @ small", n: 20, run: func(t *turn) {
			id := t.direct().status().Header.MemberId
			t.each(func(t *turn, _ int) {
				t.direct().send(&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: id, Alarm: pb.AlarmType_NOSPACE})
				t.send(&pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: id, Alarm: pb.AlarmType_NOSPACE})
			})
			expect(t.direct(), &pb.AlarmRequest{}, func(r *pb.AlarmResponse) bool { return len(r.Alarms) == 0 })
		}},
		{name: "move-leader", covers: "MoveLeader, kvctl move-leader", where: "grpc json kvctl @ three", run: func(t *turn) {
			d := t.subject.live
			t = t.at(t.leaderOf(d))
			next := d.after(t.server)
			id := t.direct().at(next).status().Header.MemberId
			t.timed(func() { t.send(&pb.MoveLeaderRequest{TargetID: id}) })
			d.target = t.leaderOf(d)
			t.want(d.target == next, "the leader is %s, want %s", d.target.Name, next.Name)
		}},
		{name: "start", where: "grpc @ small large", linear: true, spoils: true, run: func(t *turn) {
			if t.round == 1 {
				t = t.afresh()
			}
			t.stop(t.server)
			t.timed(func() { t.start(t.server) })
			t.wantCount(dataPrefix, t.store.size)
		}},
		{
			name: "compact", covers: "Compact, kvctl compaction", where: "grpc @ small large; json kvctl @ small",
			linear: true, spoils: true, run: compacts,
		},
		{name: "member-join", covers: "MemberPromote, kvctl member promote", where: "grpc kvctl @ small", spoils: true, run: joins},
		{
			name: "downgrade-enable-cancel", covers: "kvctl downgrade enable, kvctl downgrade cancel", where: "kvctl @ small", spoils: true,
			run: func(t *turn) {
				t = t.afresh()
				t.timed(func() {
					t.send(&pb.DowngradeRequest{Action: pb.DowngradeRequest_ENABLE, Version: "3.6"})
					t.send(&pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL})
				})
				t.want(!t.direct().status().DowngradeInfo.GetEnabled(), "the downgrade was not canceled")
			},
		},
	}
}

// afresh returns the turn with a new deployment. It is for rows that spoil theirs.
func (t *turn) afresh() *turn {
	if t.subject.live.isUsed {
		t.subject.discard()
	}
	return t.at(t.deploy().target)
}

// compacts discards one more part of the history in each round.
func compacts(t *turn) {
	if t.round == 1 {
		t = t.afresh()
	}
	s := t.store
	revision := s.pastRevision + (s.revision()-s.pastRevision)*int64(t.round)/int64(t.bench.rounds)
	t.timed(func() { t.send(&pb.CompactionRequest{Revision: revision, Physical: true}) })
	hash := call[*pb.HashKVResponse](t.direct(), &pb.HashKVRequest{})
	t.want(hash.CompactRevision == revision, "the history begins at %d, want %d", hash.CompactRevision, revision)
	t.agree(hash.Hash)
}

// joins times a learner from its start until it has caught up and is a voter.
func joins(t *turn) {
	t = t.afresh()
	d := t.subject.live
	learner := t.addMember(d, oracle.Options{Existing: true})
	learner.Cluster = oracle.InitialCluster(d.target.Server, learner.Server)
	id := call[*pb.MemberAddResponse](t.direct(), &pb.MemberAddRequest{PeerURLs: []string{learner.PeerURL}, IsLearner: true}).Member.GetID()
	t.timed(func() {
		t.must(learner.Exec())
		t.await(learner, func(*turn) {
			t.must(clock.Sleep(t.ctx, 200*time.Millisecond)) // Each attempt counts, so they must be few.
			t.send(&pb.MemberPromoteRequest{ID: id})
		})
	})
	t.await(d.target, func(t *turn) {
		members := call[*pb.MemberListResponse](t, &pb.MemberListRequest{Linearizable: true}).Members // It needs both voters.
		t.want(len(members) == 2 && !members[0].IsLearner && !members[1].IsLearner, "the members are %v", members)
	})
}
