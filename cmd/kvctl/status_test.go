package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/doctor"
	"kvd/internal/health/remedy"
	"kvd/internal/testkit"
)

func TestFindingsFitIntoTheTerminal(t *testing.T) {
	for _, width := range []int{40, 80, 200} {
		g := &outputBuffer{width: width}
		advice := remedy.New(strings.Repeat("do this ", 50))
		f := doctor.Finding{Severity: doctor.Problem, Check: "space", Found: strings.Repeat("seen ", 50), Remedy: advice}
		newDiagnosis([]doctor.Finding{f}, remedy.Shell{}).simple(g)
		if widest(g.String()) > width {
			t.Errorf("%d columns have\n%s", width, g)
		}
	}
}

// On a line of its own, "kvctl compaction 10" would compact the cluster on the reader's host.
func TestNoCommandIsBrokenAcrossLines(t *testing.T) {
	shell := remedy.Shell{Variables: []string{"ETCDCTL_ENDPOINTS=" + strings.Repeat("http://127.0.0.1:3379,", 3)}}
	f := doctor.Finding{Remedy: remedy.New("compact the history (", remedy.Kvctl("compaction 10"), "), or raise the quota")}
	for _, width := range []int{0, 40, 80, 200} {
		out := &outputBuffer{width: width}
		newDiagnosis([]doctor.Finding{f}, shell).simple(out)
		testkit.Contains(t, out.String(), "("+shell.Variables[0]+" kvctl compaction 10),")
	}
}

// threeHosts returns a cluster with TLS whose last member is down.
func threeHosts() clusterView {
	v := &doctor.Cluster{ID: 0xcdf818194e3a8c32, At: time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)}
	for i := range uint64(3) {
		id := 0x8e9e05c52164694d + i
		v.Members = append(v.Members, &doctor.Member{
			Member: &pb.Member{ID: id, Name: fmt.Sprint("host", i+1)}, Endpoint: fmt.Sprintf("https://192.168.100.10%d:2379", i),
			Status: &pb.StatusResponse{
				Header: &pb.ResponseHeader{MemberId: id}, Leader: id - i, Version: "3.7.5", DbSize: 100e6, DbSizeInUse: 90e6, DbSizeQuota: -1,
			},
			ClientCertificate: doctor.Validity{NotAfter: v.At.AddDate(0, 0, 80)},
		})
	}
	v.Members[2].Status, v.Members[2].Err = nil, errors.New("x509: certificate signed by unknown authority")
	return clusterView{v}
}

func TestStatusFitsIntoEightyColumns(t *testing.T) {
	g := &outputBuffer{width: 80}
	threeHosts().simple(g)
	if text := g.String(); widest(text) > 80 || !strings.Contains(text, "https://192.168.100.102:2379") || !strings.Contains(text, "host3: certificate signed by unknown authority") {
		t.Error(text)
	}
}

func TestStatusHasAllColumnsWithoutATerminal(t *testing.T) {
	g := &outputBuffer{}
	threeHosts().simple(g)
	_, table, _ := strings.Cut(g.String(), "\n\n")
	if got := strings.Join(strings.Fields(table)[:24], " "); got != "MEMBER ID ROLE VERSION LAG DATABASE IN USE QUOTA CERTIFICATE ENDPOINT "+
		"host1 8e9e05c52164694d leader 3.7.5 0 100 MB 90 MB none 80 days https://192.168.100.100:2379" {
		t.Error(got)
	}
}

// A negative quota-backend-bytes disables the quota.
func TestStatusShowsADisabledQuotaAsNone(t *testing.T) {
	header, rows := threeHosts().table()
	if got := rows[0][slices.Index(header, "QUOTA")]; got != "none" {
		t.Errorf("the quota is shown as %s", got)
	}
}

func TestConsequencesAreFoldedIntoOneLine(t *testing.T) {
	findings := []doctor.Finding{{Severity: doctor.Problem, Check: "disks", Found: "hung", Remedy: remedy.New("fix it")}}
	for _, found := range []string{"a", "b", "c", "d", "e"} {
		findings = append(findings,
			doctor.Finding{Severity: doctor.Problem, Check: "quorum", Found: found, CausedBy: "disks", Remedy: remedy.New("hidden")})
	}
	d := newDiagnosis(findings, remedy.Shell{})
	g := &outputBuffer{}
	d.simple(g)
	const want = "problem disks hung consequences: a; b; c; 2 more (-w table) -> fix it 1 problem, 0 warnings, 0 checks passed"
	if got := strings.Join(strings.Fields(g.String()), " "); got != want {
		t.Error(got)
	}
	if _, rows := d.table(); len(rows) != len(d) {
		t.Errorf("the table has %d of %d findings", len(rows), len(d))
	}
}

func TestStatusShowsAnUnreportedQuotaAsUnknown(t *testing.T) {
	v := threeHosts()
	v.Members[0].Status.DbSizeQuota = 0
	header, rows := v.table()
	if got := rows[0][slices.Index(header, "QUOTA")]; got != "?" {
		t.Errorf("the quota is shown as %s", got)
	}
}

func TestStatusListsOnlyRealAlarms(t *testing.T) {
	for want, err := range map[string]error{`"alarms":[],"members"`: nil, `"alarms":["unknown"],"alarms_error":"denied"`: errors.New("denied")} {
		v := threeHosts()
		v.AlarmsErr = err
		testkit.Contains(t, string(testkit.Value(json.Marshal(v.json(false)))(t)), want, `"verdict":"degraded"`)
	}
}

func TestStatusNamesTheSubjectOfEachAlarm(t *testing.T) {
	v := threeHosts()
	v.Alarms = []*pb.AlarmMember{{Alarm: pb.AlarmType_CORRUPT}, {MemberID: v.Members[1].ID, Alarm: pb.AlarmType_CORRUPT}}
	testkit.Contains(t, string(testkit.Value(json.Marshal(v.json(false)))(t)), `"alarms":["CORRUPT of host2","CORRUPT of the whole cluster"]`)
}
