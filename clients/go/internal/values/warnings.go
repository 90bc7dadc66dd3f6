package values

import (
	"fmt"
	"log/slog"
	"sync"
)

// Types can be made of data, so the warnings that name them need a limit.
const mostWarnings = 1000

var (
	mu    sync.Mutex
	shown = map[string]bool{}
)

// WarnOnce logs that a call looks like a mistake. Such a call is not refused, because a correct program can make it.
func WarnOnce(format string, args ...any) {
	if message := fmt.Sprintf(format, args...); isNew(message) {
		slog.Warn("waljet: " + message)
	}
}

func isNew(message string) bool {
	mu.Lock()
	defer mu.Unlock()
	if shown[message] || len(shown) >= mostWarnings {
		return false
	}
	shown[message] = true
	return true
}
