package doctor

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestAFailedTransferNamesItsCause(t *testing.T) {
	const (
		healthy = `etcd_server_id{server_id="2"} 1` + "\n"
		hung    = `kvd_symptom{kind="wal-hung"} 1` + "\n"
	)
	for name, c := range map[string]struct {
		before, after string // the metrics at the target's URL; empty if it does not respond
		result        error
		want          string
	}{
		"hung before":             {before: healthy + hung, want: "not transferred, because m2 cannot write (wal-hung)"},
		"hung afterward":          {healthy, healthy + hung, context.DeadlineExceeded, "deadline exceeded: m2 cannot write (wal-hung)"},
		"no response":             {"", "", context.DeadlineExceeded, "m2 is unreachable from this host: no response"},
		"no symptom":              {healthy, healthy, context.DeadlineExceeded, "m2 did not take over in time"},
		"reachable only by peers": {want: "<nil>"},
		"another member responds": {before: `etcd_server_id{server_id="3"} 1` + "\n" + hung, want: "<nil>"},
	} {
		page := c.before
		client := &Client{Get: func(context.Context, string, string) (*http.Response, error) {
			if page == "" {
				return nil, context.DeadlineExceeded
			}
			return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(page))}, nil
		}}
		cause, err := client.GuardTransfer(t.Context(), &pb.Member{ID: 2, Name: "m2", ClientURLs: []string{"http://m2.invalid"}}, func() error {
			page = c.after
			return c.result
		})
		if !strings.Contains(fmt.Sprint(err, ": ", cause), c.want) {
			t.Errorf("%s: got %v, want %q", name, err, c.want)
		}
	}
}
