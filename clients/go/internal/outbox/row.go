package outbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"

	"example.com/waljet"
	"example.com/waljet/internal/tracing"
	"example.com/waljet/internal/values"
)

// These are the relay's rules, which docs/relay/writing-events.md and docs/reference/limits.md describe.
const mostHeaderBytes = 65_535

var (
	headerName     = regexp.MustCompile(`^[!-9;-~]+$`)
	reservedHeader = regexp.MustCompile(`(?i)^((nats-|waljet-).*|status|description|kv-operation)$`)
	wildcard       = regexp.MustCompile(`(^|\.)[*>#%](\.|$)`)
)

type row struct {
	ID            string            `json:"id"`
	AggregateType string            `json:"aggregate_type"`
	AggregateID   string            `json:"aggregate_id"`
	EventType     string            `json:"event_type"`
	Payload       json.RawMessage   `json:"payload"`
	Headers       map[string]string `json:"headers"`
	TenantID      string            `json:"tenant_id,omitempty"`
	SchemaVersion int               `json:"schema_version"`
}

// newRow refuses a message of which the relay would make a dead letter.
func newRow(ctx context.Context, message waljet.Message) (row, error) {
	if err := checkAggregate(message.Type, message.AggregateID); err != nil {
		return row{}, err
	}
	// Cancel lacks the next two checks, so that it can remove every timer that exists.
	if err := checkType(message); err != nil {
		return row{}, err
	}
	if values.IsBlank(message.AggregateID) {
		return row{}, fmt.Errorf("the aggregate id of %s is %.80q; expected more than white space", message.Type, message.AggregateID)
	}
	if err := checkText(message.TenantID); err != nil {
		return row{}, fmt.Errorf("the tenant of %s %w", message.Type, err)
	}
	if version := message.SchemaVersion; version < 0 || version > math.MaxInt32 {
		return row{}, fmt.Errorf("the schema version of %s is %d; expected 1 to %d", message.Type, version, math.MaxInt32)
	}
	headers := map[string]string{}
	tracing.Inject(ctx, headers)
	maps.Copy(headers, message.Headers)
	if err := checkHeaders(headers, message); err != nil {
		return row{}, err
	}
	// encoding/json would make a string of Base64 from JSON that the caller has encoded already.
	if _, isBytes := message.Data.([]byte); isBytes {
		return row{}, fmt.Errorf("the data of %s is a []byte; if it is JSON, pass it as json.RawMessage", message.Type)
	}
	payload, err := encode(message.Type, message.Data)
	if err != nil {
		return row{}, fmt.Errorf("the data of %s cannot be written as JSON: %w", message.Type, err)
	}
	aggregateType, eventType, _ := strings.Cut(message.Type, ".")
	return row{
		ID: newUUID(), AggregateType: aggregateType, AggregateID: message.AggregateID, EventType: eventType,
		Payload: payload, Headers: headers, TenantID: message.TenantID, SchemaVersion: cmp.Or(message.SchemaVersion, 1),
	}, nil
}

func checkAggregate(eventType, aggregateID string) error {
	if before, after, _ := strings.Cut(eventType, "."); before == "" || after == "" {
		return fmt.Errorf("the type of the event is %.80q; expected two parts with a dot, such as order.created", eventType)
	}
	if err := checkText(eventType); err != nil {
		return fmt.Errorf("the type of the event %w", err)
	}
	if aggregateID == "" {
		return fmt.Errorf("the aggregate id of %s is empty; set AggregateID, as to the id of the order", eventType)
	}
	if err := checkText(aggregateID); err != nil {
		return fmt.Errorf("the aggregate id of %s %w", eventType, err)
	}
	return nil
}

// checkType refuses the types with which an event would miss its handler.
func checkType(message waljet.Message) error {
	if wildcard.MatchString(message.Type) {
		return fmt.Errorf("the type of the event is %.80q; expected one without a wildcard, since only handlers have patterns", message.Type)
	}
	first, rest, _ := strings.Cut(message.Type, ".")
	if second, _, hasThird := strings.Cut(rest, "."); hasThird && strings.EqualFold(first, second) {
		return fmt.Errorf("the type of the event is %.80q; expected its first part once, since handlers get it only once", message.Type)
	}
	for _, name := range []string{"Aggregate-Type", "Event-Type"} {
		if value, isSet := message.Headers[name]; isSet && value != message.Type && value != first && value != rest {
			return fmt.Errorf("the header %s of %s changes the type that handlers get; choose another name, such as X-%[1]s", name, message.Type)
		}
	}
	return values.CheckEnds("the type of the event", message.Type)
}

func checkHeaders(headers map[string]string, message waljet.Message) error {
	size := len(message.Type) + len(message.AggregateID) + len(message.TenantID)
	for name, value := range headers {
		err := checkText(value)
		if !headerName.MatchString(name) {
			err = errors.New("has no valid name; expected visible ASCII characters without a colon")
		} else if reservedHeader.MatchString(name) {
			err = fmt.Errorf("is reserved by NATS or waljet; choose another name, such as X-%.80s", name)
		}
		if err != nil {
			return fmt.Errorf("the header %.80q of %s %w", name, message.Type, err)
		}
		size += len(name) + len(value)
	}
	if size > mostHeaderBytes {
		return fmt.Errorf("the headers and ids of %s have %d bytes; expected at most %d", message.Type, size, mostHeaderBytes)
	}
	return nil
}

// checkText returns the second half of a sentence about the text.
func checkText(text string) error {
	if !utf8.ValidString(text) {
		return fmt.Errorf("is %.80q; expected valid UTF-8", text)
	}
	if strings.ContainsFunc(text, unicode.IsControl) {
		return fmt.Errorf("is %.80q; no header of a message can hold a line break or another control character", text)
	}
	return nil
}

// newUUID returns one of version 4. The id is made here, because a producer need not be allowed to read the outbox.
func newUUID() string {
	var b [16]byte
	rand.Read(b[:])
	b[6], b[8] = b[6]&0x0f|0x40, b[8]&0x3f|0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}
