package waljet

// Values of SQLSTATE.
const (
	alreadyClaimed    = "WJ001"
	foreignTicket     = "WJ002"
	commitRefused     = "WJ003"
	readOnly          = "25006"
	notSupported      = "0A000"
	statementCanceled = "57014"
)

// mayBeStandby reports whether a standby refuses a claim or a declaration with this code. lib/pq is refused at its
// BEGIN READ WRITE, as something that is not supported.
func mayBeStandby(code string) bool {
	return code == foreignTicket || code == readOnly || code == notSupported
}

// A driver takes the first host that answers, even if it is a standby.
const severalHostsHint = "if the database's URL has several hosts, add target_session_attrs=read-write"
