package waljet

import "time"

// A Message is an event that is about to be published. Only Type and AggregateID are required.
type Message struct {
	// Type has the aggregate's type, a dot, and what has happened, as in "order.created".
	Type string

	// AggregateID says which order it is. The events of one aggregate are handled one after the other.
	AggregateID string

	// Data becomes the payload, by encoding/json. With nil, the event has none. A struct without exported fields, such as
	// most errors, is refused, because it would lose its content.
	Data any

	TenantID string

	// SchemaVersion is the version of the payload's form. Zero means 1.
	SchemaVersion int

	// Headers become those of the message in NATS. The trace of the context is added.
	Headers map[string]string

	// Table names another outbox with the same columns, such as "billing.outbox". The default is "public.outbox".
	Table string
}

// Timing says when a timer publishes its event. Set Delay or At. With neither, the timer is due at once.
type Timing struct {
	// Delay counts from now, by the database's clock. Write its unit, as in 3600 * time.Second.
	Delay time.Duration

	// At is a point in time. One in the past is due at once.
	At time.Time

	// Every makes it a repeating timer, such as "1 day" or "1 month". At then only fixes the rhythm, and Delay must be
	// zero. Setting the same schedule again changes nothing, and only Cancel ends it.
	Every string

	// Zone is the time zone whose calendar counts the days and months of Every, such as "Europe/Berlin". By default, a
	// new schedule takes the location of At if that has such a name, or else UTC.
	Zone string

	// Key tells apart several timers of one type and aggregate.
	Key string

	// By default, a timer replaces the waiting one of its name, whose event is then never published. If their payloads
	// differ and there is no Key, that is an error unless Replace is set.
	Replace bool

	// KeepExisting lets a waiting timer of this name stay.
	KeepExisting bool
}

// A TimerName identifies a timer. There is at most one for each name.
type TimerName struct {
	Type        string
	AggregateID string
	Key         string

	// Without a TenantID, the name means the timer without a tenant, or else the only one that matches.
	TenantID string
}
