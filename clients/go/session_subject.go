package waljet

// A session keeps its subject up to date. The subject changes when the database is restarted, restored or replaced.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"
)

const (
	declareEvery = 2 * time.Second
	// After so long without a reply, the subject may be outdated.
	longestSilence = 5 * time.Second
	// The dispatcher asks for a declaration after a failover, when an idle connection is probably dead.
	// So the first try has only this time.
	firstPatience = 3 * time.Second
)

type declaration struct {
	subject string
	err     error
}

func (s *session) isUnanswered() bool {
	return time.Since(s.heardAt) > longestSilence
}

// declareIfDue does not wait for the database, because the requests have to go on.
func (s *session) declareIfDue(ctx context.Context) {
	isNeeded := (s.mustDeclare || s.isUnanswered()) && !s.isStopping
	if !isNeeded || s.isDeclaring || time.Since(s.declaredAt) < declareEvery {
		return
	}
	s.isDeclaring = true
	patience := databasePatience
	if s.isAskedToDeclare && !s.hasFailedToDeclare {
		patience = firstPatience
	}
	s.goroutines.Go(func() { s.consumer.declareInTime(ctx, patience, s.declared) })
}

func (s *session) noteDeclaration(ctx context.Context, result declaration) {
	isLateAgain := s.hasFailedToDeclare && errors.Is(result.err, context.DeadlineExceeded)
	s.isDeclaring, s.declaredAt, s.hasFailedToDeclare = false, time.Now(), result.err != nil
	if ctx.Err() != nil {
		return
	}
	if result.err != nil {
		if err := explainDeclaration(result.err); isMistake(err) && s.subject == "" {
			s.stop(err)
		} else {
			s.change(slog.LevelWarn, oneLine(err)+"; trying again")
		}
		// Tasks that wait for a vanished server are revoked only after the declaration, which needs a connection.
		// database/sql does not show that a pool below it is full.
		if s.isAskedToDeclare && (s.consumer.isPoolFull() || isLateAgain) {
			for id := range s.queue.running {
				s.consumer.revoke(id)
			}
		}
		return
	}
	s.isAskedToDeclare = false
	// A new subject has had no time for a reply.
	if result.subject != s.subject {
		s.heardAt = time.Now()
	}
	s.subject, s.mustDeclare, s.isRequestDue = result.subject, false, true
	if s.isUnanswered() && s.broker.isConnected() {
		s.change(slog.LevelWarn, withoutDispatcher(s.settings.stream))
	}
}

func withoutDispatcher(stream string) string {
	if stream == "" {
		return "no dispatcher answers; `waljet status` shows why, and what to start"
	}
	return fmt.Sprintf("no dispatcher answers for stream %q; the stream has to exist, and to be in nats.stream or "+
		"dispatch.streams of a running dispatcher; see `waljet status`", stream)
}
