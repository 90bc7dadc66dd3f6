package waljet

import (
	"context"
	"sync/atomic"
	"time"
)

// After the timeout of a handler without a transaction, its event waits for at most so long until the call ends.
const overtime = 15 * time.Minute

// A watchedContext records whether a handler can have noticed its end. Such a handler may return nil before its work is
// done, whereas any other one has done all of it.
type watchedContext struct {
	context.Context
	isWatched atomic.Bool
}

func (c *watchedContext) Done() <-chan struct{} {
	c.isWatched.Store(true)
	return c.Context.Done()
}

func (c *watchedContext) Deadline() (time.Time, bool) {
	c.isWatched.Store(true)
	return c.Context.Deadline()
}

func (c *watchedContext) Err() error {
	err := c.Context.Err()
	if err != nil {
		c.isWatched.Store(true)
	}
	return err
}

func (c *watchedContext) Value(key any) any {
	// context.Cause asks for the cancellation with a key of this type.
	if _, mayBeCause := key.(*int); mayBeCause {
		_ = c.Err()
	}
	return c.Context.Value(key)
}

// hasNoticedEnd reports whether the context has ended, and the handler can know that.
func (c *watchedContext) hasNoticedEnd() bool {
	return c != nil && c.isWatched.Load() && c.Context.Err() != nil
}

// awaitLateCall reports whether the call has returned within its overtime. After an earlier answer, the retry would
// repeat a call that may still succeed.
func (a *attempt[Tx]) awaitLateCall(returned <-chan struct{}) bool {
	// A transaction must not keep its locks meanwhile.
	for range a.cuts.Range {
		if a.isInHandler.Load() {
			a.cancel(errHandlerIsLate)
		}
	}
	a.consumer.log.Warn("the handler has timed out; its event waits until the call ends",
		"type", a.events[0].Type, "id", a.events[0].ID, "timeout", a.handler.timeout)
	select {
	case <-returned:
		return true
	case <-time.After(overtime):
		return false
	}
}
