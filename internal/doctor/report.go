package doctor

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kvd/internal/health"
)

// This file fetches the two parts of a member's health.Report.

// maxResponseBytes limits how much of a member's HTTP response is read.
const maxResponseBytes = 16 << 20

// RequestStatus asks a member for its status, from which ReportIn takes its report.
func RequestStatus(ctx context.Context, conn *grpc.ClientConn, options ...grpc.CallOption) (*pb.StatusResponse, error) {
	request := &pb.StatusRequest{}
	request.ProtoReflect().SetUnknown(health.Request())
	ctx = metadata.AppendToOutgoingContext(ctx, health.WarningsKey, "true", health.NoticesKey, "true") // for kvd 1.15.0
	return pb.NewMaintenanceClient(conn).Status(ctx, request, options...)
}

// ReportIn returns the report in a member's status, which may be nil. It has no Facts.
func ReportIn(s *pb.StatusResponse) health.Report {
	return health.Decode(s.ProtoReflect().GetUnknown(), s.GetErrors())
}

// facts is the public part of a member's report.
type facts struct {
	health.Facts
	writeBlocker health.Code // a problem that blocks writes; empty if none
	// clockAhead is a lower bound on how far the member's clock is ahead of the local clock. It is
	// negative if the member's clock is behind.
	clockAhead time.Duration
}

func (c *Client) facts(ctx context.Context, endpoint string) (*facts, error) {
	sent := time.Now()
	resp, err := c.Get(ctx, endpoint, health.ReportPath)
	if err != nil {
		return nil, err
	}
	read := readReport
	if resp.StatusCode != http.StatusOK || resp.Header.Get("Content-Type") != "application/json" { // etcd or kvd 1.15.0
		resp.Body.Close()
		read = readMetrics
		sent = time.Now()
		resp, err = c.Get(ctx, endpoint, "/metrics")
		if err != nil {
			return nil, err
		}
	}
	defer resp.Body.Close()
	received := time.Now()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("get metrics from %s: %s", endpoint, resp.Status)
	}
	report, err := read(resp.Body)
	if err != nil {
		return nil, fmt.Errorf("read the report of %s: %w", endpoint, err)
	}
	blocker, _ := report.Problems.Find(health.Code.BlocksWrites)
	f := &facts{Facts: *report.Facts, writeBlocker: blocker.Code}
	if date, err := http.ParseTime(resp.Header.Get("Date")); err == nil { // the header has a resolution of one second
		f.clockAhead = max(date.Sub(received), 0) + min(date.Add(time.Second).Sub(sent), 0)
	}
	return f, nil
}

func readReport(page io.Reader) (r health.Report, err error) {
	err = json.NewDecoder(io.LimitReader(page, maxResponseBytes)).Decode(&r)
	if err == nil && r.Facts == nil {
		err = errors.New("it has no facts")
	}
	return r, err
}

func readMetrics(page io.Reader) (health.Report, error) {
	families, err := parseMetrics(page)
	return health.FromMetrics(families), err
}

// parseMetrics reads a page in the Prometheus text format.
func parseMetrics(page io.Reader) (all []*dto.MetricFamily, err error) {
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(io.LimitReader(page, maxResponseBytes))
	for _, name := range slices.Sorted(maps.Keys(families)) {
		all = append(all, families[name])
	}
	return all, err
}

// ReadGauges returns the samples without labels on a page of metrics, rounded toward zero.
func ReadGauges(page io.Reader) (map[string]int64, error) {
	families, err := parseMetrics(page)
	gauges := map[string]int64{}
	for _, family := range families {
		if series := family.GetMetric(); len(series) == 1 && len(series[0].GetLabel()) == 0 {
			gauges[family.GetName()] = int64(health.ValueOf(series[0]))
		}
	}
	return gauges, err
}

// HasBuiltinCA reports whether the first responding endpoint belongs to a cluster with the
// built-in CA. It asks only that endpoint, whereas Survey waits for members that are down.
func (c *Client) HasBuiltinCA(ctx context.Context) bool {
	for _, endpoint := range c.Endpoints {
		limited, cancel := context.WithTimeout(ctx, c.Timeout)
		f, err := c.facts(limited, endpoint)
		cancel()
		if err == nil {
			return f.HasBuiltinCA
		}
	}
	return false
}
