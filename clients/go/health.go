package waljet

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// Claims also fail for a moment when another dispatcher takes over, which is no reason for a warning.
	warnAboutClaimsAfter = 5 * time.Second
	// After so long without a further failure, an earlier one says nothing about the database any more.
	forgetClaimsAfter = time.Minute
)

// health knows what keeps a worker from working. It logs an outage as a whole, and not for each event.
type health struct {
	log *slog.Logger
	// hanging counts the handlers that go on after their time limit.
	hanging atomic.Int32

	mu                     sync.Mutex
	failingSince, failedAt time.Time
	hasWarned              bool
	// A failover begins with refused connections, so the first warning may come before the sign of a standby.
	hasNamedStandby bool
}

func (h *health) claimSucceeded() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.failingSince = time.Time{}
	if h.hasWarned {
		h.hasWarned, h.hasNamedStandby = false, false
		h.log.Warn("events can be claimed again")
	}
}

func (h *health) claimFailed(reason, code string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	isFirst := !h.isFailing()
	h.failedAt = time.Now()
	hasNews := !h.hasWarned || (mayBeStandby(code) && !h.hasNamedStandby)
	if isFirst {
		h.failingSince = h.failedAt
		h.log.Info("could not claim an event, which will come again", "reason", reason)
	} else if length := h.failedAt.Sub(h.failingSince); length > warnAboutClaimsAfter && hasNews {
		h.hasWarned = true
		if mayBeStandby(code) {
			h.hasNamedStandby = true
			reason += "; the worker's connections may lead to a standby, or to another database than the dispatcher's; " + severalHostsHint
		}
		h.log.Warn("could claim no event for some time, and keeps trying", "length", length.Round(time.Second), "reason", reason)
	}
}

// timeWithoutClaims returns the time from the first to the latest of the failures in a row.
func (h *health) timeWithoutClaims() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.isFailing() {
		return 0
	}
	return h.failedAt.Sub(h.failingSince)
}

func (h *health) isFailing() bool {
	return !h.failingSince.IsZero() && time.Since(h.failedAt) <= forgetClaimsAfter
}
