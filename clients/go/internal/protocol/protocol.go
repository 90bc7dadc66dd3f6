// Package protocol has the messages between a worker and the dispatcher, as docs/contributing/worker-protocol.md
// describes them.
package protocol

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
)

// Revision is the least revision of a dispatcher. One with a lower revision would silently ignore options, such as a rate.
const Revision = 6

// A Request asks for tasks, and carries the answers to earlier ones.
type Request struct {
	Identity
	State
}

// An Identity has the members that are the same in all requests of a worker.
type Identity struct {
	Worker       string  `json:"worker"`
	MaxSilenceMS int64   `json:"max_silence_ms,omitempty"`
	Fair         bool    `json:"fair,omitempty"`
	RetryForMS   int64   `json:"retry_for_ms,omitempty"`
	Attempts     int     `json:"attempts,omitempty"`
	Handlers     []Offer `json:"handlers"`
}

// A State has the other members.
type State struct {
	Concurrency int      `json:"concurrency"`
	Working     []string `json:"working"`
	Answers     []Answer `json:"answers"`
}

// Encoder returns a function that encodes the requests of a worker. It encodes the identity only once, since that is
// nearly all of a request if there are many handlers.
func (i Identity) Encoder() func(State) []byte {
	// Both have only texts and numbers, which can always be encoded.
	identity, _ := json.Marshal(i)
	return func(s State) []byte {
		state, _ := json.Marshal(s)
		return bytes.Join([][]byte{identity[:len(identity)-1], state[1:]}, []byte(","))
	}
}

// An Offer describes a handler. Offers with the same name are one handler.
type Offer struct {
	Types      []string `json:"types"`
	Name       string   `json:"name,omitempty"`
	TimeoutMS  int64    `json:"timeout_ms"`
	Batch      int      `json:"batch"`
	Group      int      `json:"group,omitempty"`
	Rate       string   `json:"rate,omitempty"`
	MaxRunning int      `json:"max_running,omitempty"`
	Per        string   `json:"per,omitempty"`
	Burst      int      `json:"burst,omitempty"`
	Limit      string   `json:"limit,omitempty"`
	RetryForMS int64    `json:"retry_for_ms,omitempty"`
	Attempts   int      `json:"attempts,omitempty"`
	BackoffMS  int64    `json:"backoff_ms,omitempty"`
	OnDead     string   `json:"on_dead,omitempty"`
}

// An Answer explains how a task has ended. Only the database says what is done.
type Answer struct {
	Task         string  `json:"task"`
	Outcome      Outcome `json:"outcome"`
	Reason       string  `json:"reason,omitempty"`
	Stack        string  `json:"stack,omitempty"`
	SQLState     string  `json:"sqlstate,omitempty"`
	RetryAfterMS *int64  `json:"retry_after_ms,omitempty"`
	Pause        bool    `json:"pause,omitempty"`
	// Event is the index of the event at which a group has failed.
	Event *int `json:"event,omitempty"`
}

// An Outcome is the kind of an answer.
type Outcome string

// All outcomes. Failed and TimedOut are attempts.
const (
	Done        Outcome = "done"
	Failed      Outcome = "failed"
	RetryLater  Outcome = "retry_later"
	Rejected    Outcome = "rejected"
	TimedOut    Outcome = "timed_out"
	Interrupted Outcome = "interrupted"
	Returned    Outcome = "returned"
)

// A Reply is a message of the dispatcher.
type Reply struct {
	Revision int    `json:"revision"`
	Tasks    []Task `json:"tasks"`
	Declare  bool   `json:"declare"`
	Recall   bool   `json:"recall"`
	Error    string `json:"error"`
	// Revoked has the ids of running tasks whose tickets can no longer be claimed.
	Revoked []string `json:"revoked"`
}

// A Task has the events for one transaction. Handler is an index into the request's offers.
type Task struct {
	ID      string  `json:"id"`
	Ticket  string  `json:"ticket"`
	Handler int     `json:"handler"`
	Events  []Event `json:"events"`
}

// An Event is part of a task.
type Event struct {
	ID            string            `json:"id"`
	Type          string            `json:"type"`
	AggregateType string            `json:"aggregate_type"`
	AggregateID   string            `json:"aggregate_id"`
	TenantID      string            `json:"tenant_id"`
	SchemaVersion int               `json:"schema_version"`
	CommittedAt   string            `json:"committed_at"`
	Attempt       int               `json:"attempt"`
	IsLastAttempt bool              `json:"is_last_attempt"`
	Headers       map[string]string `json:"headers"`
	Size          int               `json:"size"`
	Payload       []byte            `json:"-"`
}

// ReadReply reads a line of JSON and the payloads behind it, for a worker with so many offers.
func ReadReply(body []byte, offers int) (Reply, error) {
	reply := Reply{Revision: 1}
	head, payloads, _ := bytes.Cut(body, []byte("\n"))
	if err := json.Unmarshal(head, &reply); err != nil {
		return Reply{}, err
	}
	for _, task := range reply.Tasks {
		// The ticket becomes part of a statement.
		isTicket := task.Ticket != "" && strings.Trim(task.Ticket, "0123456789,-") == ""
		if !isTicket || task.Handler < 0 || task.Handler >= offers || len(task.Events) == 0 {
			return Reply{}, fmt.Errorf("task %.80q lacks a valid ticket, handler or event", task.ID)
		}
		for n := range task.Events {
			event := &task.Events[n]
			if event.Size < 0 || event.Size > len(payloads) {
				return Reply{}, errors.New("a payload is incomplete")
			}
			event.Payload, payloads = payloads[:event.Size:event.Size], payloads[event.Size:]
		}
	}
	return reply, nil
}
