package provision

import (
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"time"

	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/state/member"
)

func TestRestoredClusterGetsNewBackupTargetsAndJoiningHostsFollow(t *testing.T) {
	dir := "file://" + t.TempDir() + "/kvd"
	original := []string{dir, "s3://bucket/kvd/?region=r", "s3://bucket"}
	first := newBackupMove(original, time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)).to
	second := newBackupMove(first, time.Date(2027, 1, 2, 3, 4, 5, 0, time.UTC)).to
	want := []string{dir + "-restored-20270102T030405Z", "s3://bucket/kvd-restored-20270102T030405Z?region=r", "s3://bucket/restored-20270102T030405Z"}
	for _, got := range [][]string{second, movedTargets(original, second), movedTargets(first, second)} {
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	if own := []string{"s3://elsewhere/kvd"}; !slices.Equal(movedTargets(own, second), own) {
		t.Error("an unrelated target has moved")
	}
}

func TestRevisionOfEtcdMemberIsReadFromHashResponse(t *testing.T) {
	etcd := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/members/hashkv" {
			http.NotFound(w, r)
			return
		}
		io.WriteString(w, `{"header":{"revision":31},"hash":1084519789,"compact_revision":-1,"hash_revision":31}`)
	}))
	defer etcd.Close()
	survivor := survey.Member{Member: member.Member{PeerURLs: []string{etcd.URL}}, Report: member.Report{Cluster: 42}}
	if got := partialSetup(&config.Config{}).revisionOf(t.Context(), survivor); got != 31 {
		t.Errorf("the revision is %d, want 31", got)
	}
}
