package waljet

import (
	"testing"

	"example.com/waljet/internal/protocol"
)

func TestOnlyARevocationOrAShutdownClosesStopping(t *testing.T) {
	q := queue{running: map[string]queued{}}
	start := func(id string) Envelope {
		q.waiting = append(q.waiting, queued{ID: id})
		task, _ := q.next(3)
		return Envelope{Stopping: task.stopping}
	}
	done, revoked := start("done"), start("revoked")
	q.announceStop("revoked")
	q.finish(protocol.Answer{Task: "revoked"})
	running := start("running")
	q.finish(protocol.Answer{Task: "done"})
	if !revoked.IsStopping() || done.IsStopping() || running.IsStopping() {
		t.Error("expected that only the revoked task stops")
	}
	q.announceShutdown()
	if !done.IsStopping() || !running.IsStopping() {
		t.Error("expected that the shutdown reaches all tasks")
	}
}
