package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/values"
)

// LongestDelay is a hundred years.
const LongestDelay = 36_525 * 24 * time.Hour

const (
	// The database's clock decides. A multiple of a second, unlike days, does not depend on the session's time zone.
	schedule = `SELECT waljet.schedule(
			type => t.aggregate_type || '.' || t.event_type, aggregate_id => t.aggregate_id,
			due_at => coalesce(t.at, clock_timestamp() + t.delay * interval '1 second'), payload => t.payload,
			key => t.key, replace => t.replace, id => t.id, tenant_id => t.tenant_id, schema_version => t.schema_version,
			headers => t.headers)::text
		FROM json_to_record($1::text::json) AS t (` + typedColumns + `, at timestamptz, delay float8, key text, replace boolean)`
	// The comment of waljet.set_timer explains the two settings.
	scheduleEvery = `SELECT concat_ws(' ', waljet.schedule_every(
			type => t.aggregate_type || '.' || t.event_type, aggregate_id => t.aggregate_id, every => t.every,
			starts_at => t.at, zone => t.zone, payload => t.payload, key => t.key, replace => t.replace, id => t.id,
			tenant_id => t.tenant_id, schema_version => t.schema_version, headers => t.headers),
			current_setting('waljet.schedule_warning', true))
		FROM json_to_record($1::text::json) AS t (` + typedColumns + `, at timestamptz, every interval, zone text, key text,
			replace boolean, zone_of_start text), set_config('waljet.zone_of_start', t.zone_of_start, true)`
	cancel         = "SELECT waljet.cancel(type => $1::text, aggregate_id => $2::text, key => $3::text)::text"
	cancelOfTenant = `SELECT waljet.cancel(type => $1::text, aggregate_id => $2::text, key => $3::text,
		tenant_id => $4::text)::text`
)

var interval = regexp.MustCompile(`^( *\d+(\.\d+)? *[A-Za-z]+)+ *$`)

var capitalM = regexp.MustCompile(`\d *M([^A-Za-z]|$)`)

type timerRow struct {
	row
	At      time.Time `json:"at,omitzero"`
	Delay   float64   `json:"delay"`
	Key     string    `json:"key"`
	Replace *bool     `json:"replace"`
	Every   string    `json:"every,omitempty"`
	Zone    string    `json:"zone,omitempty"`

	ZoneOfStart string `json:"zone_of_start"`
}

// Schedule sets a timer, and returns the id of its event.
func Schedule(ctx context.Context, tx adapter.Statements, message waljet.Message, timing waljet.Timing) (string, error) {
	event, err := newRow(ctx, message)
	if err != nil {
		return "", invalid(err)
	}
	if err := checkTiming(message, timing); err != nil {
		return "", invalid(err)
	}
	text, err := json.Marshal(timerRow{
		event, timing.At.UTC(), timing.Delay.Seconds(), timing.Key, replaceOf(timing), timing.Every, timing.Zone,
		zoneOfStart(timing),
	})
	if err != nil {
		return "", invalid(fmt.Errorf("the time of %s is out of range: %w", message.Type, err))
	}
	statement := schedule
	if timing.Every != "" {
		statement = scheduleEvery
	}
	result, err := tx.Text(ctx, statement, string(text))
	if err == nil {
		err = warnOfTooLarge(ctx, tx, event)
	}
	if err != nil {
		return "", fmt.Errorf("could not set the timer %s: %w", message.Type, WithHint(err))
	}
	id, warning, _ := strings.Cut(result, " ")
	if warning != "" {
		values.WarnOnce("%s", warning)
	}
	return id, nil
}

// Cancel removes a waiting timer, and reports whether there was one.
func Cancel(ctx context.Context, tx adapter.Statements, timer waljet.TimerName) (bool, error) {
	if err := checkAggregate(timer.Type, timer.AggregateID); err != nil {
		return false, invalid(err)
	}
	if err := checkText(timer.Key); err != nil {
		return false, invalid(fmt.Errorf("the key of %s %w", timer.Type, err))
	}
	if err := checkText(timer.TenantID); err != nil {
		return false, invalid(fmt.Errorf("the tenant of %s %w", timer.Type, err))
	}
	statement, arguments := cancel, []any{timer.Type, timer.AggregateID, timer.Key}
	if timer.TenantID != "" {
		statement, arguments = cancelOfTenant, append(arguments, timer.TenantID)
	}
	found, err := tx.Text(ctx, statement, arguments...)
	if err != nil {
		return false, fmt.Errorf("could not cancel the timer %s: %w", timer.Type, WithHint(err))
	}
	return found == "true", nil
}

// WithHint adds what to do if a statement about timers has failed because of the setup.
func WithHint(err error) error {
	switch adapter.SQLState(err) {
	case "3F000", "42703", "42883", "42P01":
		return &waljet.SetupError{Err: err, Hint: "timers need waljet's current schema; run the service's migrations, or: waljet init"}
	case "42501":
		return &waljet.SetupError{Err: err, Hint: "let the owner of schema waljet run: waljet init --timers --producer ROLE"}
	}
	return err
}

func checkTiming(message waljet.Message, timing waljet.Timing) error {
	switch {
	case message.Table != "" && message.Table != DefaultTable:
		return fmt.Errorf("the timer %s has a Table; remove it, since all timers go to the relay's first outbox", message.Type)
	case timing.Delay != 0 && !timing.At.IsZero():
		return fmt.Errorf("the timer %s has both Delay and At; expected one of them", message.Type)
	case timing.Replace && timing.KeepExisting:
		return fmt.Errorf("the timer %s has both Replace and KeepExisting; expected one of them", message.Type)
	case timing.Every == "" && timing.Zone != "":
		return fmt.Errorf("the timer %s has a Zone, which is for repeating timers; set Every", message.Type)
	case timing.Every != "" && timing.Delay != 0:
		return fmt.Errorf("the timer %s has both Delay and Every, so each call would move its times; use At, or only Every", message.Type)
	case timing.Every != "" && !interval.MatchString(timing.Every):
		return fmt.Errorf("the timer %s has Every %.80q; expected a number with a unit, such as \"1 day\"", message.Type, timing.Every)
	case values.IsTimestamp(timing.Delay):
		return fmt.Errorf("the Delay of %s looks like the time since 1970; for a point in time, set At", message.Type)
	case timing.Delay < 0 || timing.Delay > LongestDelay:
		return fmt.Errorf("the delay of %s is %v; expected 0 to 100 years", message.Type, timing.Delay)
	}
	if err := checkText(timing.Key); err != nil {
		return fmt.Errorf("the key of %s %w", message.Type, err)
	}
	if capitalM.MatchString(timing.Every) {
		return fmt.Errorf("the timer %s has Every %.80q, in which M means minutes; write minutes or months", message.Type, timing.Every)
	}
	values.WarnOfDelay("the Delay of "+message.Type, timing.Delay)
	return values.CheckTime("the time At of "+message.Type, timing.At, timing.Every != "")
}

// replaceOf returns nil if the caller has not chosen.
func replaceOf(timing waljet.Timing) *bool {
	if !timing.Replace && !timing.KeepExisting {
		return nil
	}
	return &timing.Replace
}

// zoneOfStart returns the zone of At, if the times depend on it and it is not UTC.
func zoneOfStart(timing waljet.Timing) string {
	// In winter, London has the offset of UTC, but another name for it.
	name, offset := timing.At.Zone()
	if timing.Zone != "" || (offset == 0 && (name == "UTC" || name == "")) || !countsDays(timing.Every) {
		return ""
	}
	return cmp.Or(timing.At.Location().String(), timing.At.Format("-07:00"))
}

var partOfInterval = regexp.MustCompile(`([\d.]+) *(mo|[a-z])`)

// countsDays reports whether the times depend on a zone. As in the database, 24 hours are a day.
func countsDays(every string) bool {
	var seconds float64
	for _, part := range partOfInterval.FindAllStringSubmatch(strings.ToLower(every), -1) {
		length, isFixed := map[string]float64{"s": 1, "m": 60, "h": 3600}[part[2]]
		if !isFixed {
			return true
		}
		// The pattern of an interval has only valid numbers.
		count, _ := strconv.ParseFloat(part[1], 64)
		seconds += count * length
	}
	return seconds > 0 && math.Mod(seconds, 24*3600) == 0
}
