package waljet

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"example.com/waljet/internal/protocol"
)

// A tracedError prints itself as those of github.com/pkg/errors do.
type tracedError struct{}

func (tracedError) Error() string { return "no stock" }

func (tracedError) Format(state fmt.State, _ rune) {
	fmt.Fprint(state, "no stock")
	if state.Flag('+') {
		fmt.Fprint(state, "\nshop.reserve\n\tshop.go:7")
	}
}

func TestAStackTraceComesFromAPanicOrFromAnErrorThatHasOne(t *testing.T) {
	if stack := stackOf(recovering(func() error { panic("no stock") })); !strings.Contains(stack, "answer_test.go") {
		t.Errorf("the stack trace of a panic is %q", stack)
	}
	if stack := stackOf(fmt.Errorf("reserve: %w", tracedError{})); stack != "shop.reserve\n\tshop.go:7" {
		t.Errorf("the stack trace of a wrapped error is %q", stack)
	}
	if stack := stackOf(errors.New("no stock")); stack != "" {
		t.Errorf("the stack trace of a plain error is %q", stack)
	}
}

// A nested value encodes another one, and the innermost one panics.
type nested struct{ levels int }

func (n nested) MarshalJSON() ([]byte, error) {
	if n.levels == 0 {
		panic("no stock")
	}
	return json.Marshal([][][][][][][]nested{{{{{{{{n.levels - 1}}}}}}}})
}

func TestALongStackTraceKeepsTheFramesOfTheService(t *testing.T) {
	whole := stackOf(recovering(func() error { _, err := json.Marshal(nested{4}); return err }))
	stack, own := fitted(whole), "answer_test.go"
	if len(whole) < 2*longestStack || len(stack) > longestStack || strings.Count(stack, own) != strings.Count(whole, own) {
		t.Errorf("%d bytes have become:\n%s", len(whole), stack)
	}
}

func TestFewerAnswersShareARequestIfTheyHaveStackTraces(t *testing.T) {
	var q queue
	for range answersInARequest {
		q.answers = append(q.answers, protocol.Answer{Stack: "shop.go:7"})
	}
	answers, working := q.takeAnswers(answersInARequest)
	if len(answers) != 16 || len(working) != 64 {
		t.Errorf("%d answers are sent, and %d wait", len(answers), len(working))
	}
}

// A wrappingError prints the text of its cause before its frames, as those of github.com/pkg/errors do.
type wrappingError struct{ cause error }

func (e wrappingError) Error() string { return "reserve: " + e.cause.Error() }
func (e wrappingError) Unwrap() error { return e.cause }

func (e wrappingError) Format(state fmt.State, _ rune) {
	fmt.Fprint(state, e.cause, "\nreserve\nshop.reserve\n\tshop.go:7")
}

func TestAnErrorThatHasLostItsCodeHasNoValueOfARow(t *testing.T) {
	err := wrappingError{errors.New(`ERROR: invalid input syntax for type integer: "zq" (SQLSTATE 22P02)`)}
	if text := oneLine(err) + stackOf(err); strings.Contains(text, "zq") || !strings.Contains(text, "shop.go:7") {
		t.Errorf("the reason and the stack trace are %q", text)
	}
}
