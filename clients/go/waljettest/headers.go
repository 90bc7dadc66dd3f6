package waljettest

import (
	"encoding/json"
	"fmt"
	"maps"
	"strconv"
	"strings"
)

// headers returns those that the relay sends for this row with its default settings.
func (r row) headers() map[string]string {
	headers := map[string]string{}
	isTaken := map[string]bool{}
	for name, member := range r.Headers {
		if string(member) == "null" || strings.EqualFold(name, "Aggregate-Id") {
			continue
		}
		// A number or a boolean is sent as JSON writes it.
		value := string(member)
		_ = json.Unmarshal(member, &value)
		headers[name], isTaken[strings.ToLower(name)] = value, true
	}
	ofColumns := map[string]string{
		"Aggregate-Type": r.AggregateType, "Event-Type": r.EventType, "Tenant-Id": r.TenantID,
		"Schema-Version": strconv.Itoa(max(r.SchemaVersion, 1)),
	}
	for name, value := range ofColumns {
		if value != "" && !isTaken[strings.ToLower(name)] {
			headers[name] = value
		}
	}
	maps.Copy(headers, map[string]string{"Nats-Msg-Id": r.ID, "Waljet-Tenant-Id": r.TenantID, "Aggregate-Id": r.AggregateID})
	if r.Payload == "" {
		headers["Waljet-Payload"] = "null"
	}
	// A timer that waits has neither. A test has no WAL, so only the order of the positions means something.
	if !r.CreatedAt.IsZero() {
		headers["Waljet-Position"] = fmt.Sprintf("0:1:0/%X:0", r.Seq)
		headers["Waljet-Commit-Time"] = r.CreatedAt.UTC().Format("2006-01-02T15:04:05.000000Z")
	}
	return headers
}
