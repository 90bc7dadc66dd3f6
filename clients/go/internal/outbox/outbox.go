// Package outbox has the statements that publish events, and that set and cancel timers.
//
// Each statement gets its rows as one text of JSON, because database/sql has no arrays.
package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
)

// DefaultTable is the outbox that waljet init creates.
const DefaultTable = "public.outbox"

const (
	columns      = "id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id, schema_version"
	typedColumns = `id uuid, aggregate_type text, aggregate_id text, event_type text, payload jsonb, headers jsonb,
		tenant_id text, schema_version integer`

	insert = `INSERT INTO %s (` + columns + `) SELECT ` + columns + `
		FROM ROWS FROM (json_to_recordset($1::text::json) AS (` + typedColumns + `)) WITH ORDINALITY ORDER BY ordinality`
)

var tableName = regexp.MustCompile(`^([\pL\pN_-]+\.)?[\pL\pN_-]+$`)

// Publish inserts an event, and returns its id.
func Publish(ctx context.Context, tx adapter.Statements, message waljet.Message) (string, error) {
	ids, err := PublishMany(ctx, tx, []waljet.Message{message})
	if err != nil {
		return "", err
	}
	return ids[0], nil
}

// PublishMany inserts events in their order, and returns their ids.
func PublishMany(ctx context.Context, tx adapter.Statements, messages []waljet.Message) ([]string, error) {
	if len(messages) == 0 {
		return nil, nil
	}
	table := cmp.Or(messages[0].Table, DefaultTable)
	quoted, err := QuotedTable(table)
	if err != nil {
		return nil, invalid(err)
	}
	rows, ids := make([]row, len(messages)), make([]string, len(messages))
	for n, message := range messages {
		if other := cmp.Or(message.Table, DefaultTable); other != table {
			return nil, invalid(fmt.Errorf("message %d is for table %s, but the first is for %s; publish them apart", n, other, table))
		}
		if rows[n], err = newRow(ctx, message); err != nil {
			return nil, invalid(err)
		}
		ids[n] = rows[n].ID
	}
	text, err := json.Marshal(rows)
	if err == nil {
		err = tx.Exec(ctx, fmt.Sprintf(insert, quoted), string(text))
	}
	if err == nil {
		err = warnOfTooLarge(ctx, tx, rows...)
	}
	if err != nil {
		return nil, fmt.Errorf("could not publish %s: %w", messages[0].Type, explainColumns(err))
	}
	return ids, nil
}

// explainColumns adds what to do if the table lacks a column, or has one of another type.
func explainColumns(err error) error {
	if code := adapter.SQLState(err); code != "42703" && code != "42804" {
		return err
	}
	return &waljet.SetupError{Err: err, Hint: "publish writes only to a table with the columns of waljet's outbox; " +
		"for a table of your own, keep your own INSERT"}
}

func invalid(err error) error {
	return &waljet.InvalidError{Err: err}
}

// QuotedTable returns the name of an outbox as it can stand in a statement.
func QuotedTable(table string) (string, error) {
	if !tableName.MatchString(table) {
		return "", fmt.Errorf("the table is %.80q; expected a name without quotes, such as billing.outbox", table)
	}
	return `"` + strings.Replace(table, ".", `"."`, 1) + `"`, nil
}
