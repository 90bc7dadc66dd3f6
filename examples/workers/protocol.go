// The messages between a worker and the dispatcher.

package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"time"
)

// Event is what a handler gets.
type Event struct {
	ID            string            `json:"id"`
	Type          string            `json:"type"`
	AggregateType string            `json:"aggregate_type"`
	AggregateID   string            `json:"aggregate_id"`
	TenantID      *string           `json:"tenant_id"`
	SchemaVersion *int              `json:"schema_version"`
	CommittedAt   *time.Time        `json:"committed_at"`
	Attempt       int               `json:"attempt"`
	Headers       map[string]string `json:"headers"`
	Size          int               `json:"size"`
	Payload       []byte            `json:"-"`
}

type request struct {
	Worker      string   `json:"worker"`
	Concurrency int      `json:"concurrency"`
	Handlers    []offer  `json:"handlers"`
	Working     []string `json:"working"`
	Answers     []answer `json:"answers"`
}

// An offer describes a handler. It asks for no batches, so each task has one event.
type offer struct {
	Types     []string `json:"types"`
	TimeoutMS int64    `json:"timeout_ms"`
}

type answer struct {
	Task     string `json:"task"`
	Outcome  string `json:"outcome"`
	Reason   string `json:"reason,omitempty"`
	SQLState string `json:"sqlstate,omitempty"`
}

type reply struct {
	Tasks   []task `json:"tasks"`
	Declare bool   `json:"declare"`
	Error   string `json:"error"`
}

type task struct {
	ID         string  `json:"id"`
	Ticket     string  `json:"ticket"`
	Handler    int     `json:"handler"`
	Events     []Event `json:"events"`
	receivedAt time.Time
}

// decodeReply reads a line of JSON, and the payloads behind it.
func decodeReply(body []byte) (reply, error) {
	var r reply
	head, payloads, _ := bytes.Cut(body, []byte("\n"))
	if err := json.Unmarshal(head, &r); err != nil {
		return reply{}, err
	}
	for _, t := range r.Tasks {
		for n := range t.Events {
			event := &t.Events[n]
			if event.Size < 0 || event.Size > len(payloads) {
				return reply{}, errors.New("a payload is incomplete")
			}
			event.Payload, payloads = payloads[:event.Size:event.Size], payloads[event.Size:]
		}
	}
	return r, nil
}
