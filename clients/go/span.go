package waljet

import (
	"context"
	"fmt"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"example.com/waljet/internal/tracing"
)

// inSpan runs work in a child of the span of the event's producer. The span of a batch has links to its producers.
func inSpan(ctx context.Context, consumer string, events []Envelope, work func(context.Context) error) error {
	// Otherwise all events without a trace would join the one in which the worker was started.
	ctx = trace.ContextWithSpanContext(ctx, trace.SpanContext{})
	attributes := []attribute.KeyValue{
		attribute.String("messaging.system", "nats"),
		attribute.String("messaging.operation.type", "process"),
		attribute.String("messaging.consumer.group.name", consumer),
	}
	var links []trace.Link
	if len(events) == 1 {
		ctx = tracing.Extract(ctx, events[0].Headers)
		attributes = append(attributes, attribute.String("messaging.message.id", events[0].ID))
	} else {
		for _, event := range events {
			if link := trace.LinkFromContext(tracing.Extract(ctx, event.Headers)); link.SpanContext.IsValid() {
				links = append(links, link)
			}
		}
		attributes = append(attributes, attribute.Int("messaging.batch.message_count", len(events)))
	}
	ctx, span := otel.Tracer("waljet").Start(ctx, "process "+events[0].Type,
		trace.WithSpanKind(trace.SpanKindConsumer), trace.WithAttributes(attributes...), trace.WithLinks(links...))
	defer span.End()

	err := work(ctx)
	if err != nil && span.IsRecording() && longestPostponement(err) == nil {
		// RecordError would export the values of rows.
		reason := oneLine(err)
		span.AddEvent("exception", trace.WithAttributes(
			attribute.String("exception.type", fmt.Sprintf("%T", err)), attribute.String("exception.message", reason)))
		span.SetStatus(codes.Error, reason)
	}
	return err
}
