package daemon

import (
	"context"
	"log/slog"
	"net"
	"net/http"

	"google.golang.org/grpc"

	"kvd/internal/api/httpapi"
	"kvd/internal/transport/listen"
)

// rpcServer serves gRPC to clients. It is either a member's API server or a proxy.
type rpcServer interface {
	Run(ctx context.Context, listeners ...net.Listener) error
	Local() grpc.ClientConnInterface // returns a connection for in-process requests
	Web(handler http.Handler)        // sets the handler for non-gRPC requests on TLS connections
}

// newGateway creates the HTTP API of the process. It can serve requests before the member or proxy
// is running.
func (p *process) newGateway(member httpapi.Member, endpoints map[string]http.HandlerFunc) *httpapi.Server {
	build := httpapi.Build{Version: p.in.Version, Commit: p.in.Commit}
	return httpapi.New(p.settings.gatewayOptions(endpoints), member, build, p.logger, p.registry, p.registry)
}

// serveClients starts the gRPC server and the HTTP API on the client ports and the local socket.
func (p *process) serveClients(name string, web *httpapi.Server, server rpcServer) {
	var rpcs httpapi.Services
	if p.config.HTTP.Gateway {
		rpcs = server.Local()
	}
	handler := web.Client(rpcs)
	if len(p.ports.http) == 0 { // With separate HTTP ports, the client ports serve only gRPC.
		server.Web(httpapi.LogPanics(handler, p.logger))
	}
	listeners, forWeb := p.splitClients()
	p.serveHTTP("client HTTP", handler, forWeb, nil)
	listeners = append(listeners, p.serveLocal(handler)...)
	p.services.start(name, func(ctx context.Context) error { return server.Run(ctx, listeners...) })
}

// splitClients returns the gRPC listeners and the HTTP/1 listeners for the client ports.
func (p *process) splitClients() (forRPCs, web []net.Listener) {
	for _, port := range p.ports.client {
		if len(p.ports.http) > 0 {
			forRPCs = append(forRPCs, port)
			continue
		}
		split := p.split(port)
		forRPCs = append(forRPCs, split.GRPC)
		web = append(web, split.HTTP)
	}
	return forRPCs, append(web, listeners(p.ports.http)...)
}

// split starts separating a port's gRPC connections from its HTTP connections.
func (p *process) split(port *listen.Port) *listen.Split {
	split := listen.NewSplit(port)
	p.services.start("client port "+port.Addr().String(), split.Run)
	p.splits = append(p.splits, split)
	return split
}

// serveMetrics serves the metrics ports. It is called early, so that they report the progress of
// startup.
func (p *process) serveMetrics(web *httpapi.Server) {
	p.serveHTTP("metrics", web.Metrics(), listeners(p.ports.metrics), nil)
}

// serveHTTP starts an HTTP server on the given listeners. If prepare is not nil, it can adjust the
// server before it starts.
func (p *process) serveHTTP(name string, handler http.Handler, on []net.Listener, prepare func(*http.Server)) {
	if len(on) == 0 {
		return
	}
	handler = httpapi.LogPanics(handler, p.logger)
	prepareAll := func(server *http.Server) {
		if prepare != nil {
			prepare(server)
		}
		server.ErrorLog = slog.NewLogLogger(p.logger.Handler(), slog.LevelDebug)
	}
	p.services.start(name, func(ctx context.Context) error { return httpapi.Serve(ctx, handler, prepareAll, on...) })
}
