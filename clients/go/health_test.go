package waljet

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestAStandbyIsNamedOnceAlsoIfTheOutageBeganWithAnotherError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		h := &health{log: slog.New(slog.NewTextHandler(&log, nil))}
		for outage := range 2 {
			log.Reset()
			for _, code := range []string{"", "", "", foreignTicket, "", foreignTicket} {
				time.Sleep(6 * time.Second)
				h.claimFailed("refused", code)
			}
			if text := log.String(); strings.Count(text, "level=WARN") != 2 || strings.Count(text, "standby") != 1 {
				t.Errorf("outage %d should have two warnings, one of them about a standby:\n%s", outage, text)
			}
			h.claimSucceeded()
		}
	})
}
