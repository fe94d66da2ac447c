package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"kvd/internal/config"
	"kvd/internal/transport/httpproxy"
)

const (
	samplingRateScale = 1_000_000
	// tracingGrace is how long a shutdown waits for the last spans to reach the collector.
	tracingGrace = 2 * time.Second
)

// tracing sends OpenTelemetry spans of requests to a collector. The zero value sends nothing and
// adds no overhead.
type tracing struct {
	handler stats.Handler // for the gRPC server
	tracer  trace.Tracer  // for spans within a request
	stop    func(context.Context) error
}

// newTracing starts exporting spans if tracing is enabled. The collector does not have to be
// reachable: spans that cannot be delivered are dropped, and no request waits for them.
func newTracing(ctx context.Context, c config.Tracing, version string, log *slog.Logger) (tracing, error) {
	if !c.Enabled {
		return tracing{}, nil
	}
	target := c.Address
	if httpproxy.UsesTLS(target) {
		target = "passthrough:///" + target // The HTTP proxy resolves the name.
	}
	options := []otlptracegrpc.Option{otlptracegrpc.WithInsecure(), otlptracegrpc.WithEndpoint(target)}
	if dial := httpproxy.GRPCDialer(c.Address); dial != nil {
		options = append(options, otlptracegrpc.WithDialOption(grpc.WithContextDialer(dial)))
	}
	exporter, err := otlptracegrpc.New(ctx, options...)
	if err != nil {
		return tracing{}, fmt.Errorf("distributed-tracing-address %s: %w", c.Address, err)
	}
	about := []attribute.KeyValue{attribute.String("service.name", c.ServiceName)}
	if c.InstanceID != "" {
		about = append(about, attribute.String("service.instance.id", c.InstanceID))
	}
	sampler := sdktrace.NeverSample() // With a rate of 0, sample only the requests that the client already traces.
	if c.SamplingRate > 0 {
		sampler = sdktrace.TraceIDRatioBased(float64(c.SamplingRate) / samplingRateScale)
	}
	provider := sdktrace.NewTracerProvider(
		sdktrace.WithBatcher(&loggingExporter{SpanExporter: exporter, logger: log}),
		sdktrace.WithResource(resource.NewSchemaless(about...)),
		sdktrace.WithSampler(sdktrace.ParentBased(sampler)),
	)
	return tracing{
		handler: otelgrpc.NewServerHandler(
			otelgrpc.WithTracerProvider(provider),
			otelgrpc.WithPropagators(propagation.NewCompositeTextMapPropagator(propagation.TraceContext{}, propagation.Baggage{})),
		),
		tracer: provider.Tracer("kvd", trace.WithInstrumentationVersion(version)),
		stop: func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, tracingGrace)
			defer cancel()
			return errors.Join(provider.Shutdown(ctx), exporter.Shutdown(ctx))
		},
	}, nil
}

// loggingExporter forwards spans and logs when the export starts failing and when it recovers.
// Without it, the OpenTelemetry library would report errors through the standard log package, which
// ignores kvd's log format and outputs. Changing that would require a process-wide handler.
type loggingExporter struct {
	sdktrace.SpanExporter
	logger *slog.Logger
	lost   int // spans dropped since the last success; needs no lock, because batches are exported one at a time
}

// ExportSpans implements sdktrace.SpanExporter. It logs errors instead of returning them.
func (e *loggingExporter) ExportSpans(ctx context.Context, spans []sdktrace.ReadOnlySpan) error {
	err := e.SpanExporter.ExportSpans(ctx, spans)
	switch {
	case err != nil && e.lost == 0:
		e.logger.Warn("failed to send traces to the collector; dropping them until it is reachable", "error", err)
	case err == nil && e.lost > 0:
		e.logger.Info("sending traces to the collector again", "lost-spans", e.lost)
	}
	e.lost += len(spans)
	if err == nil {
		e.lost = 0
	}
	return nil
}

// startTracing starts tracing. It must be called before the services that create spans start, so
// that it stops after them.
func (m *memberRole) startTracing(ctx context.Context) (tracing, error) {
	t, err := newTracing(ctx, m.config.Tracing, m.in.Version, m.logger)
	if err != nil || t.stop == nil {
		return t, err
	}
	m.logger.Info("sending request traces", "address", m.config.Tracing.Address, "of-a-million", m.config.Tracing.SamplingRate)
	m.services.start("tracing", func(ctx context.Context) error {
		<-ctx.Done()
		if err := t.stop(context.WithoutCancel(ctx)); err != nil {
			m.logger.Warn("failed to send the last traces to the collector", "error", err)
		}
		return nil
	})
	return t, nil
}
