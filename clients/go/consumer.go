package waljet

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"

	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/protocol"
)

var errGoexit = errors.New("the handler has ended its goroutine with runtime.Goexit; return an error instead")

// A consumer has what all tasks of one run share. Its settings do not change during that run.
type consumer[Tx any] struct {
	workerSettings
	database adapter.Database[Tx]
	routes   []route[Tx]
	wrappers []Wrapper[Tx]
	log      *slog.Logger
	health   *health

	// running has the attempt for the id of each task.
	running sync.Map
}

// identity returns the members that are the same in all requests.
func (c *consumer[Tx]) identity() protocol.Identity {
	host, _ := os.Hostname()
	identity := protocol.Identity{Worker: fmt.Sprintf("%s:%d", host, os.Getpid()), Fair: c.isFair}
	if c.maxSilence != defaultSilence {
		identity.MaxSilenceMS = c.maxSilence.Milliseconds()
	}
	identity.RetryForMS, identity.Attempts = c.retryFor.Milliseconds(), c.attempts
	if c.retryFor == 0 && c.attempts == 0 {
		identity.RetryForMS = defaultRetryFor.Milliseconds()
	}
	for _, route := range c.routes {
		h := route.handler
		offer := protocol.Offer{
			Types: []string{route.pattern}, TimeoutMS: h.longestCall().Milliseconds(), Batch: h.batch,
			Group: h.group, Rate: h.rate, MaxRunning: h.maxRunning, Burst: h.burst, Limit: h.limit,
			RetryForMS: h.retryFor.Milliseconds(), Attempts: h.attempts, BackoffMS: cmp.Or(h.backoff, c.backoff).Milliseconds(),
		}
		if len(h.types) > 1 {
			offer.Name = h.name()
		}
		if cmp.Or(h.onDead, c.onDead) == Pass {
			offer.OnDead = string(Pass)
		}
		if h.isPerTenant {
			offer.Per = "tenant"
		}
		identity.Handlers = append(identity.Handlers, offer)
	}
	return identity
}

// perform runs a task, and calls report once. It does so at a time limit even if the handler or the database goes on.
func (c *consumer[Tx]) perform(ctx context.Context, task protocol.Task, stopping <-chan struct{}, report func(protocol.Answer)) {
	a := &attempt[Tx]{
		consumer: c, handler: c.routes[task.Handler].handler, events: envelopesOf(task, stopping),
		claimSQL: "SELECT waljet.claim('" + task.Ticket + "', true)",
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var once sync.Once
	var isHanging bool
	settle := func(err error, isLate bool) {
		once.Do(func() {
			// Before the connection is taken away, since the answer may mention a full pool.
			answer := a.answer(ctx, err)
			answer.Task = task.ID
			cancel(err)
			if isHanging = isLate && answer.Outcome == protocol.TimedOut; isHanging {
				c.health.hanging.Add(1)
			}
			report(answer)
		})
	}
	a.cancel = cancel
	a.giveUp = func(cause error) { settle(cause, true) }
	c.running.Store(task.ID, a)
	defer c.running.Delete(task.ID)

	result := errGoexit
	defer func() {
		settle(result, false)
		if isHanging {
			c.health.hanging.Add(-1)
		}
	}()
	result = a.run(ctx)
}

func (c *consumer[Tx]) revoke(task string) {
	if a, isRunning := c.running.Load(task); isRunning {
		a.(*attempt[Tx]).revoke()
	}
}

func (c *consumer[Tx]) isPoolFull() bool {
	size, inUse := c.database.Pool()
	return size > 0 && inUse >= size
}

// hintForFullPool explains why a claim or a handler may have waited in vain.
func (c *consumer[Tx]) hintForFullPool() string {
	if !c.isPoolFull() {
		return ""
	}
	size, _ := c.database.Pool()
	return fmt.Sprintf("; the pool has %d connections, and all are in use. A handler that also uses the pool needs a "+
		"second one, so use tx, or a pool that is larger than Concurrency", size)
}

func (c *consumer[Tx]) warnAboutSmallPool() {
	if size, _ := c.database.Pool(); size > 0 && size < c.concurrency {
		c.log.Warn("the pool has fewer connections than Concurrency, so handlers will wait; enlarge the pool, or lower "+
			"Concurrency", "connections", size, "concurrency", c.concurrency)
	}
}
