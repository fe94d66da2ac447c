package provision

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/state/member"
)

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
