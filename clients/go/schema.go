package waljet

import _ "embed"

//go:embed schema.sql
var schema string

// Schema returns the SQL that creates the outbox, and all that workers, timers and webhooks need. It upgrades older
// tables, and it can run twice and in a transaction. Send it as one statement.
//
// The command [example.com/waljet/cmd/schema] prints it as a migration for goose or golang-migrate.
func Schema() string {
	return schema
}
