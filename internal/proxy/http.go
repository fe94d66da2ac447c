package proxy

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/transport/rpc"
)

// Probe performs a small read on any member.
func (p *Proxy) Probe(ctx context.Context, serializable bool) error {
	_, err := p.members.revision(ctx, serializable)
	return err
}

// Alarms returns the names of the cluster's active alarms. It returns nil if no member responds in
// time.
func (p *Proxy) Alarms() []string {
	ctx, cancel := context.WithTimeout(context.Background(), alarmTimeout)
	defer cancel()
	var r pb.AlarmResponse
	if err := p.members.Invoke(ctx, rpc.Alarm, &pb.AlarmRequest{}, &r); isDenied(err) {
		return p.endpoints.alarmsOverHTTP(ctx)
	}
	var names []string
	for _, a := range r.Alarms {
		if !slices.Contains(names, a.Alarm.String()) {
			names = append(names, a.Alarm.String())
		}
	}
	return names
}

// Pulse returns once it has acquired and released the locks that every call needs, or when ctx is
// done.
func (p *Proxy) Pulse(ctx context.Context) error {
	done := make(chan struct{})
	go func() { // leaks if the caller gives up, but the process is then about to be killed
		defer close(done)
		p.watches.mu.Lock()
		p.watches.mu.Unlock() //nolint:staticcheck // only checks that the lock can be acquired
		p.endpoints.healthy()
	}()
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Handlers returns the proxy's own HTTP handlers, by path. /proxy/health reports whether a member
// responds, and /proxy/endpoints reports the state of each endpoint. The handlers require no
// authentication.
func (p *Proxy) Handlers() map[string]http.HandlerFunc {
	return map[string]http.HandlerFunc{"/proxy/health": p.serveHealth, "/proxy/endpoints": p.serveEndpoints}
}

func (p *Proxy) serveHealth(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), probeTimeout)
	defer cancel()
	resp := struct {
		Health string `json:"health"`
		Reason string `json:"reason"`
	}{"true", ""}
	code := http.StatusOK
	if err := p.Probe(ctx, false); err != nil {
		code = http.StatusServiceUnavailable
		resp.Health = "false"
		resp.Reason = "GET ERROR:" + err.Error()
	}
	writeJSON(w, code, resp)
}

func (p *Proxy) serveEndpoints(w http.ResponseWriter, _ *http.Request) {
	writeJSON(w, http.StatusOK, struct {
		ReadOnly  bool       `json:"readOnly"`
		Endpoints []Endpoint `json:"endpoints"`
	}{p.o.ReadOnly, p.Endpoints()})
}

const (
	probeTimeout = 3 * time.Second // timeout of the read behind /proxy/health
	alarmTimeout = time.Second     // timeout for listing alarms
)

func writeJSON(w http.ResponseWriter, code int, resp any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(resp) // fails only if the client has disconnected
}
