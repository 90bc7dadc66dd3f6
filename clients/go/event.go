package waljet

import (
	"cmp"
	"errors"
	"reflect"
	"time"

	"example.com/waljet/internal/protocol"
)

// An Event is what a handler gets. Data is its payload, read by encoding/json, or the zero value if it has none. With
// []byte as T, the payload need not be JSON. In a value of type any, a number is a float64, but an integer that this
// would round is a [encoding/json.Number].
//
// If T or *T has the method "Validate() error", it is called before the handler. An event whose payload does not fit T,
// or is not valid, becomes a dead letter at once.
type Event[T any] struct {
	Envelope
	Data T
}

// An Envelope has all that is known of an event without reading its payload.
type Envelope struct {
	// ID is the same in each repeat, so it is the idempotency key for other systems.
	ID string

	// Type is such as "order.created".
	Type string

	// Events with the same aggregate type and id are handled one after the other.
	AggregateType, AggregateID string

	// TenantID is empty if the event has none.
	TenantID string

	// SchemaVersion is the payload's version. It is 1 if the event has none, or if the relay has
	// headers.schema_version = false.
	SchemaVersion int

	Payload []byte
	Headers map[string]string

	// CommittedAt is zero in a copy that "waljet replay" has made from the table.
	CommittedAt time.Time

	// Attempt is 1, and one more after each failure that counts.
	Attempt int

	// IsLastAttempt says that a failure of this call makes the event a dead letter.
	IsLastAttempt bool

	// Stopping is closed when the worker shuts down, or when the dispatcher has taken the event from this call. The
	// handler's context does not end then, so that it can finish. When the call has returned, a later one gets the
	// same channel.
	Stopping <-chan struct{} `json:"-"`
}

// IsStopping reports whether Stopping is closed. A long job can then save its progress, and return [RetryLater].
func (e Envelope) IsStopping() bool {
	select {
	case <-e.Stopping:
		return true
	default:
		return false
	}
}

// Decode reads the payload as a handler with Event[T] gets it. It is for a handler of several types, and for tests. Its
// error is that of [Reject], with a [PayloadError].
func Decode[T any](envelope Envelope) (Event[T], error) {
	event := Event[T]{Envelope: envelope}
	if raw, isRaw := any(&event.Data).(*[]byte); isRaw {
		*raw = envelope.Payload
		return event, nil
	}
	if len(envelope.Payload) > 0 {
		if err := unmarshal(envelope.Payload, &event.Data); err != nil {
			return Event[T]{}, Reject(misfit[T](envelope.Payload, err))
		}
	}
	if err := validate(&event.Data); err != nil {
		return Event[T]{}, Reject(invalidPayload[T](envelope.Payload, err))
	}
	return event, nil
}

func validate[T any](data *T) error {
	type validator interface{ Validate() error }
	if pointer, ok := any(data).(validator); ok {
		return pointer.Validate()
	}
	// Here T is itself a pointer, which is nil without a payload.
	if pointer, ok := any(*data).(validator); ok {
		if reflect.ValueOf(pointer).IsZero() {
			return errors.New("it is missing")
		}
		return pointer.Validate()
	}
	return nil
}

func envelopesOf(task protocol.Task, stopping <-chan struct{}) []Envelope {
	envelopes := make([]Envelope, len(task.Events))
	for n, event := range task.Events {
		// Any publisher can set the header, so a time that cannot be read counts as missing.
		committedAt, _ := time.Parse(time.RFC3339Nano, event.CommittedAt)
		envelopes[n] = Envelope{
			ID: event.ID, Type: event.Type, AggregateType: event.AggregateType, AggregateID: event.AggregateID,
			TenantID: event.TenantID, SchemaVersion: cmp.Or(event.SchemaVersion, 1), Payload: event.Payload,
			Headers: event.Headers, CommittedAt: committedAt, Attempt: event.Attempt, IsLastAttempt: event.IsLastAttempt,
			Stopping: stopping,
		}
	}
	return envelopes
}
