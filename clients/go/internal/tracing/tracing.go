// Package tracing carries a trace in the headers of an event.
package tracing

import (
	"context"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
)

// Inject adds traceparent and its companions for the span of ctx.
func Inject(ctx context.Context, headers map[string]string) {
	propagator().Inject(ctx, propagation.MapCarrier(headers))
}

// Extract returns ctx with the trace of an event's producer.
func Extract(ctx context.Context, headers map[string]string) context.Context {
	return propagator().Extract(ctx, propagation.MapCarrier(headers))
}

// The relay reads traceparent, but the global propagator does nothing unless the program has set one.
func propagator() propagation.TextMapPropagator {
	return propagation.NewCompositeTextMapPropagator(propagation.TraceContext{}, otel.GetTextMapPropagator())
}
