package waljetpgx

import (
	"context"
	"errors"
	"log/slog"
	"sync"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"example.com/waljet/internal/adapter"
)

// The states of a transaction, as the server reports them after each statement.
const (
	outsideOfTransaction = 'I'
	inFailedTransaction  = 'E'
)

var (
	errLate = errors.New("tx was used after its handler had ended; wait for each goroutine that uses tx")
	errBusy = errors.New("tx was used while it was busy with another statement; " +
		"close all rows and batches first, and use tx in one goroutine at a time")
)

// A loan decides which statements of a handler may be sent. Its first refusal is final.
//
// The database refuses a handler's COMMIT. But after a ROLLBACK, each statement would commit by itself. And after the
// handler's end, a statement would be part of the transaction of another event.
type loan struct {
	conn *pgconn.PgConn
	log  *slog.Logger

	mu sync.Mutex
	// While isBusy is true, conn belongs to the goroutine of a statement, and no other may look at it.
	isBusy, hasEnded bool
	refusal          error
}

func newLoan(tx pgx.Tx, log *slog.Logger) *loan {
	return &loan{conn: tx.Conn().PgConn(), log: log}
}

// enter permits a statement. If it returns nil, leave has to follow when the result is read.
func (l *loan) enter() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.hasEnded {
		// The goroutine that gets this error may have nobody to tell.
		l.log.Error(errLate.Error())
		return errLate
	}
	if l.isBusy {
		l.refuse(errBusy)
	} else {
		l.checkConnection()
	}
	l.isBusy = l.isBusy || l.refusal == nil
	return l.refusal
}

// leave gets the context and the error of the statement.
func (l *loan) leave(ctx context.Context, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isBusy = false
	// pgx also closes the connection when the context of a statement ends.
	if err != nil && l.conn.IsClosed() && ctx.Err() == nil {
		l.refuse(&adapter.LostError{Err: err})
	}
}

// refuseEnding notes that the handler has called Commit or Rollback.
func (l *loan) refuseEnding() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refuse(adapter.ErrEnded)
	return adapter.ErrEnded
}

// end refuses all further statements, and returns why the transaction must not commit.
func (l *loan) end() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.hasEnded = true
	if l.isBusy {
		return adapter.ErrUnfinished
	}
	l.checkConnection()
	if l.conn.TxStatus() == inFailedTransaction {
		l.refuse(adapter.ErrIgnored)
	}
	return l.refusal
}

func (l *loan) checkConnection() {
	if l.conn.IsClosed() {
		l.refuse(adapter.ErrClosed)
	} else if l.conn.TxStatus() == outsideOfTransaction {
		l.refuse(adapter.ErrEnded)
	}
}

func (l *loan) refuse(reason error) {
	if l.refusal == nil {
		l.refusal = reason
	}
}
