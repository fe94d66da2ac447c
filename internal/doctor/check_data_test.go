package doctor

import (
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestLearnerWithoutAHashIsNotReported(t *testing.T) {
	e := healthyExamination(3)
	e.Members[2].IsLearner = true
	e.hashes[3] = memberHash{err: rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner)}
	if found := findingsOf(e.checkData); len(found) != 1 || found[0].Severity != OK {
		t.Error(found)
	}
}

func TestEtcdsHashOfACompactedEmptyKeyspaceIsNotCompared(t *testing.T) {
	for name, c := range map[string]struct {
		kvd       int // how many members run kvd, starting with the first
		compacted int64
		problem   bool
	}{
		"etcd may be compacting":     {kvd: 2, compacted: 100},
		"all members are etcd":       {compacted: 100},
		"kvd's hash is final":        {kvd: 3, compacted: 100, problem: true},
		"nothing has been compacted": {kvd: 2, compacted: -1, problem: true},
	} {
		e := healthyExamination(3)
		e.emptyKeyspace, e.hashes[3].Hash = true, 8
		for _, m := range e.Members[:c.kvd] {
			m.facts.Version = "2.0.0"
		}
		for _, h := range e.hashes {
			h.CompactRevision = c.compacted
		}
		found := findingsOf(e.checkData)
		if slices.ContainsFunc(found, func(f Finding) bool { return f.Severity == Problem }) != c.problem {
			t.Errorf("%s: %v", name, found)
		}
	}
}

func TestPromotionIsNotAdvisedForAPossiblyCorruptLearner(t *testing.T) {
	for name, c := range map[string]struct {
		alarms  []*pb.AlarmMember
		errors  []string
		promote bool
	}{
		"intact":  {promote: true},
		"alarmed": {alarms: []*pb.AlarmMember{{MemberID: 3, Alarm: pb.AlarmType_CORRUPT}}},
		"blocked": {errors: []string{"kvd notice: blocked: promotion: the data differs"}},
	} {
		e := healthyExamination(3)
		e.Alarms, e.Members[2].IsLearner, e.Members[2].Status.Errors = c.alarms, true, c.errors
		if remedy := plain(findingsOf(e.checkMembers)[0].Remedy); strings.Contains(remedy, "member promote") != c.promote {
			t.Errorf("%s: the remedy is %q", name, remedy)
		}
	}
}

func TestNoReplacementIsAdvisedWhileTheWholeClusterIsAlarmed(t *testing.T) {
	e := healthyExamination(3)
	e.Alarms = []*pb.AlarmMember{{Alarm: pb.AlarmType_CORRUPT}, {MemberID: 2, Alarm: pb.AlarmType_CORRUPT}}
	found := findingsOf(e.checkAlarms)
	if len(found) != 2 {
		t.Fatalf("the findings are %v", found)
	}
	for _, f := range found {
		if remedy := plain(f.Remedy); strings.Contains(remedy, "rejoin") || !strings.Contains(remedy, "the only correct copy") {
			t.Errorf("%s: the remedy is %q", f.Found, remedy)
		}
	}
}

func TestReplacingOneOfTwoVotersRequiresARecovery(t *testing.T) {
	for size, want := range map[int]bool{2: true, 3: false} {
		e := healthyExamination(size)
		e.Alarms, e.hashes[2].Hash = []*pb.AlarmMember{{Alarm: pb.AlarmType_CORRUPT}}, 8
		if remedy := plain(findingsOf(e.checkData)[0].Remedy); strings.Contains(remedy, "kvd cluster recover") != want {
			t.Errorf("with %d voters, the remedy is %q", size, remedy)
		}
	}
}
