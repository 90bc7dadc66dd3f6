package waljet

import (
	"maps"
	"slices"
	"time"

	"example.com/waljet/internal/protocol"
)

// A queue has the tasks that a worker has received, until their answers are sent. It has no I/O.
type queue struct {
	waiting []queued
	running map[string]queued
	answers []protocol.Answer
	// spare has the open channels of finished tasks. A goroutine of such a handler may still wait for the shutdown, so
	// they are kept. Later tasks take them over, which limits their number.
	spare []chan struct{}
}

type queued struct {
	protocol.Task
	// handler is the same for the tasks of all types of one handler.
	handler    string
	receivedAt time.Time
	// stopping is set while the task runs, until it is told to stop.
	stopping chan struct{}
}

// next starts the task that has waited longest, if fewer than concurrency are running.
func (q *queue) next(concurrency int) (task queued, isFound bool) {
	if len(q.waiting) == 0 || len(q.running) >= concurrency {
		return queued{}, false
	}
	first := q.waiting[0]
	if last := len(q.spare) - 1; last >= 0 {
		first.stopping, q.spare = q.spare[last], q.spare[:last]
	} else {
		first.stopping = make(chan struct{})
	}
	q.waiting = slices.Delete(q.waiting, 0, 1)
	q.running[first.ID] = first
	return first, true
}

func (q *queue) announceShutdown() {
	for id := range q.running {
		q.announceStop(id)
	}
	for _, stopping := range q.spare {
		close(stopping)
	}
	q.spare = nil
}

func (q *queue) announceStop(id string) {
	if task := q.running[id]; task.stopping != nil {
		close(task.stopping)
		task.stopping = nil
		q.running[id] = task
	}
}

func (q *queue) finish(answer protocol.Answer) {
	if stopping := q.running[answer.Task].stopping; stopping != nil {
		q.spare = append(q.spare, stopping)
	}
	handler := q.running[answer.Task].handler
	delete(q.running, answer.Task)
	q.answers = append(q.answers, answer)
	if answer.Pause {
		q.giveBack(func(task queued) bool { return task.handler == handler })
	}
}

// giveBack returns waiting tasks to the dispatcher, for a worker that is free.
func (q *queue) giveBack(isChosen func(queued) bool) {
	q.waiting = slices.DeleteFunc(q.waiting, func(task queued) bool {
		if !isChosen(task) {
			return false
		}
		q.answers = append(q.answers, protocol.Answer{Task: task.ID, Outcome: protocol.Returned})
		return true
	})
}

func (q *queue) giveBackAll() {
	q.giveBack(func(queued) bool { return true })
}

// takeAnswers returns the first answers, and the ids of all other tasks. Neither list is nil, since JSON has null for that.
func (q *queue) takeAnswers(room int) (answers []protocol.Answer, working []string) {
	count := 0
	for _, answer := range q.answers {
		room--
		if answer.Stack != "" {
			room -= longestStack / longestReason
		}
		if room < 0 {
			break
		}
		count++
	}
	answers = append([]protocol.Answer{}, q.answers[:count]...)
	q.answers = slices.Delete(q.answers, 0, count)

	working = slices.AppendSeq(make([]string, 0, len(q.running)+len(q.waiting)+len(q.answers)), maps.Keys(q.running))
	for _, task := range q.waiting {
		working = append(working, task.ID)
	}
	for _, answer := range q.answers {
		working = append(working, answer.Task)
	}
	return answers, working
}
