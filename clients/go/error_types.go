package waljet

import "example.com/waljet/internal/adapter"

// The mistakes with which a handler fails its attempt. A [Wrapper] does not see them, since the worker notices them
// after the handler has returned. A unit test gets them from TryDeliver.
var (
	// ErrTxEnded says that the handler has committed or rolled back its transaction.
	ErrTxEnded = adapter.ErrEnded

	// ErrSQLErrorIgnored says that the handler has returned nil after a statement had failed.
	ErrSQLErrorIgnored = adapter.ErrIgnored

	// ErrTxBusy says that the handler has returned while rows were open or a statement was running.
	ErrTxBusy = adapter.ErrUnfinished
)

// An InvalidError says that an argument is refused, such as an option, a handler's type, a [Message] or a [Timing].
// Nothing was sent to the database, so a transaction can go on.
type InvalidError struct{ Err error }

func (e *InvalidError) Error() string { return e.Err.Error() }
func (e *InvalidError) Unwrap() error { return e.Err }

// A SetupError is a mistake that waiting does not fix, such as a missing database, function or privilege, or a
// dispatcher that is too old. Err wraps the error of the driver, if there is one.
type SetupError struct {
	Err error

	// Hint says what to do. It is empty if the text of Err says so.
	Hint string
}

func (e *SetupError) Error() string {
	if e.Hint == "" {
		return e.Err.Error()
	}
	return e.Err.Error() + "\nhint: " + e.Hint
}

func (e *SetupError) Unwrap() error { return e.Err }
