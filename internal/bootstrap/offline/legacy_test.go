package offline

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/bootstrap"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// beganAs35 returns the options of a member that etcd 3.5 created, whose WAL holds two v2 API
// requests.
func beganAs35(t *testing.T) bootstrap.Options {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "data")
	testkit.Must(t, os.CopyFS(dir, os.DirFS(filepath.Join("testdata", "etcd-3.5"))))
	return options(dir)
}

func TestMemberCreatedByEtcd35IsIntact(t *testing.T) {
	r := testkit.Value(CheckMember(t.Context(), beganAs35(t), Options{}))(t)
	if !r.Intact() || r.Last != 6 {
		t.Errorf("%+v", r)
	}
}

func TestMemberCreatedByEtcd35MigratesBackTo36(t *testing.T) {
	m := Migration{Member: beganAs35(t), Target: member.Version{Major: 3, Minor: 6}}
	if done, err := m.Run(Options{}); err != nil || done.From.Minor != 7 {
		t.Errorf("%+v, %v", done, err)
	}
}

func TestDumpShowsV2Requests(t *testing.T) {
	at := beganAs35(t)
	d := Dump{Dir: at.Paths().Log, Types: []string{"v2"}}
	var got []string
	testkit.Must(t, d.Run(func(l Line) error {
		if l.Error != "" || l.Type != "norm" {
			t.Errorf("%+v", l)
		}
		got = append(got, l.Text)
		return nil
	}))
	want := []string{
		`ID:17706643609725647361 method:"PUT" path:"/0/members/e2cb0d5a74f1f5ba/attributes" val:"{\"name\":\"n1\",\"clientURLs\":[\"http://127.0.0.1:33001\"]}"`,
		`ID:17706643609725647362 method:"PUT" path:"/0/version" val:"3.5.0"`,
	}
	if strings.Join(got, "\n") != strings.Join(want, "\n") {
		t.Errorf("got\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}
