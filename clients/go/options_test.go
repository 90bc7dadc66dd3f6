package waljet_test

// These tests read the options and examples that all libraries share.

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"example.com/waljet"
)

type examples struct {
	Accepted        []string
	Warned, Refused []struct{ Text, Rule string }
}

type sharedOption struct {
	Name, Of, Kind string
	Least, Most    int
}

type sharedFile struct {
	Options                          []sharedOption
	Patterns, Names, Streams, Limits examples
	Rates                            struct {
		Accepted []struct{ Calls, Seconds int }
	}
}

func readShared() (file sharedFile) {
	if err := json.Unmarshal(must(os.ReadFile("../conformance/options.json")), &file); err != nil {
		panic(err)
	}
	return file
}

// stageWith returns a worker that has this option. value is the number of an option that has one.
func stageWith(t *testing.T, option sharedOption, value int) *stage {
	length := time.Duration(value) * time.Millisecond
	ofWorker := map[string]waljet.WorkerOption{
		"concurrency": waljet.Concurrency(value), "attempts": waljet.Attempts(value), "timeout": waljet.Timeout(length),
		"start": waljet.StartAtNew(), "inbox": waljet.Inbox(), "stream": waljet.Stream("SHIPPING"),
		"max_silence": waljet.MaxSilence(length), "retry_for": waljet.RetryFor(length), "fair": waljet.Fair(),
		"backoff": waljet.Backoff(length), "on_dead": waljet.OnDead(waljet.Pass),
	}[option.Name]
	ofHandler := map[string]waljet.HandlerOption{
		"timeout": waljet.Timeout(length), "rate": waljet.Rate(1, time.Second), "max_running": waljet.MaxRunning(value),
		"per": waljet.PerTenant(), "group": waljet.Group(value), "attempts": waljet.Attempts(value),
		"retry_for": waljet.RetryFor(length), "limit": waljet.Limit("mailer"), "start": waljet.FromFirstEvent(),
		"backoff": waljet.Backoff(length), "on_dead": waljet.OnDead(waljet.Pass),
	}[option.Name]
	if option.Of == "worker" && ofWorker != nil {
		s := newStage(t, ofWorker)
		s.on("a.b", succeed)
		return s
	}
	s := newStage(t)
	switch {
	case option.Of == "handler" && ofHandler != nil:
		s.on("a.b", succeed, ofHandler)
	case option.Name == "burst":
		s.on("a.b", succeed, waljet.Rate(1, time.Second), waljet.Burst(value))
	case option.Name == "batch":
		waljet.OnBatch(s.worker, "a.b", value, func(context.Context, []anyEvent, noTx) error { return nil })
	case option.Name == "transaction":
		waljet.OnWithoutTx(s.worker, "a.b", func(context.Context, anyEvent, *waljet.Access[noTx]) error { return nil })
	default:
		t.Fatalf("this test does not know the option %s of a %s", option.Name, option.Of)
	}
	return s
}

func TestEachOptionHasTheSharedRange(t *testing.T) {
	for _, option := range readShared().Options {
		t.Run(option.Of+" "+option.Name, func(t *testing.T) {
			validities := map[int]bool{0: true}
			if option.Most > 0 {
				validities = map[int]bool{option.Least - 1: false, option.Least: true, option.Most: true, option.Most + 1: false}
			}
			for value, isValid := range validities {
				if err := stageWith(t, option, value).worker.Declare(t.Context()); (err == nil) != isValid {
					t.Errorf("for %d, got the error %v", value, err)
				}
			}
		})
	}
}

func TestTheSharedExamplesAreAcceptedOrRefused(t *testing.T) {
	declare := func(name, pattern, stream string) error {
		worker := waljet.NewWorker[noTx](name, &fakeDatabase{}, waljet.Stream(stream))
		waljet.On(worker, "x.y", func(context.Context, anyEvent, noTx) error { return nil }, waljet.AlsoOn(pattern))
		return worker.Declare(t.Context())
	}
	words := map[string]string{
		"length": "bytes", "control": "control character", "space": "at its ends", "wildcard": "only wildcard is *",
		"list": "AlsoOn", "part": "each side of the dot", "character": "without white space",
	}
	check := func(texts examples, try func(string) error) {
		if len(texts.Accepted) == 0 || len(texts.Refused) == 0 {
			t.Fatal("examples are missing")
		}
		for _, text := range texts.Accepted {
			wantEqual(t, try(text), nil)
		}
		for _, example := range texts.Warned {
			warnings := watchWarnings(t)
			wantEqual(t, try(example.Text), nil)
			wantEqual(t, warnings.count(words[example.Rule]), 1)
		}
		for _, example := range texts.Refused {
			wantError(t, wantType[*waljet.InvalidError](t, try(example.Text)), fmt.Sprintf("%.80q", example.Text), words[example.Rule])
		}
	}
	file := readShared()
	check(file.Names, func(name string) error { return declare(name, "a.b", "S") })
	check(file.Patterns, func(pattern string) error { return declare("billing", pattern, "S") })
	check(file.Streams, func(stream string) error { return declare("billing", "a.b", stream) })
}

// In Go a rate is no text, so the refused spellings cannot be written.
func TestTheSharedRatesReachTheDispatcher(t *testing.T) {
	s := newStage(t)
	rates := readShared().Rates.Accepted
	for n, rate := range rates {
		s.on(fmt.Sprint("type.", n), succeed, waljet.Rate(rate.Calls, time.Duration(rate.Seconds)*time.Second))
	}
	for n, offer := range s.start().Handlers {
		calls, unit, _ := strings.Cut(offer.Rate, "/")
		seconds := map[string]int{"s": 1, "m": 60, "h": 3600, "d": 86400}[unit]
		wantEqual(t, []any{calls, seconds}, []any{fmt.Sprint(rates[n].Calls), rates[n].Seconds})
	}
}

func TestALimitThatLooksLikeARateIsRefused(t *testing.T) {
	declare := func(name string) error {
		s := newStage(t)
		s.on("a.b", succeed, waljet.Limit(name))
		return s.worker.Declare(t.Context())
	}
	for _, name := range readShared().Limits.Accepted {
		wantEqual(t, declare(name), nil)
	}
	for _, example := range readShared().Limits.Refused {
		wantError(t, declare(example.Text), "use waljet.Rate")
	}
}

func TestAHandlerInheritsBackoffAndOnDeadSeparately(t *testing.T) {
	s := newStage(t, waljet.Backoff(time.Minute), waljet.OnDead(waljet.Pass))
	s.on("a.a", succeed, waljet.Attempts(1))
	s.on("a.b", succeed, waljet.OnDead(waljet.Park))
	s.on("a.c", succeed, waljet.Backoff(time.Second))
	request := s.start()
	var found []string
	for _, offer := range request.Handlers {
		found = append(found, fmt.Sprint(offer.BackoffMS, offer.OnDead))
	}
	wantEqual(t, found, []string{"60000pass", "60000", "1000pass"})
	wantEqual(t, request.RetryForMS, (72 * time.Hour).Milliseconds())

	s = newStage(t, waljet.OnDead("skip"))
	wantError(t, s.worker.Declare(t.Context()), "expected waljet.Park or waljet.Pass")
}
