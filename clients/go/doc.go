// Package waljet runs your code for each event of a PostgreSQL outbox: once, and in the order of its aggregate.
//
// It needs the program waljet beside your service, as with "waljet serve -- ./worker". That program moves the events
// from the outbox to NATS, and hands them to workers. It has all rules about order, retries and limits.
//
// # Publishing
//
// An event is a row that you write in the transaction that changes your data. Describe it as a [Message], and pass it
// to Publish of [example.com/waljet/waljetpgx] for pgx, or of [example.com/waljet/waljetsql] for database/sql. Schedule
// of those packages publishes it later, unless Cancel comes first.
//
// # Working
//
// Make a [Worker] with [NewWorker], add handlers with [On], and call [Worker.Run]. For each event, the worker opens a
// transaction, claims the event in it, calls the handler, and commits. So what the handler writes through its
// transaction takes effect once, whichever process is killed. [OnBatch] gives a handler many events for one
// transaction, and [OnWithoutTx] is for a handler that calls another service.
//
// If the same program also publishes, call [Worker.Declare] before it does, or the first events of a new type can be
// skipped.
//
// If a handler returns an error or panics, the event is tried again, and later events of its aggregate wait. [Reject],
// [RetryLater] and [Pause] make errors that say what should happen instead.
//
// # Testing
//
// The package [example.com/waljet/waljettest] runs handlers in the transaction of a test. It needs only the database,
// with the tables of [Schema].
package waljet
