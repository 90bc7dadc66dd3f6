//! The rows of the table: what is done, and on which kind of installation.

use super::site::Shape::{self, Busy, Consumers, Far, Large, Plain, Shared, SharedBusy, SharedNumbers, WorkQueue};
use super::work::Work::{
    self, Ask, AskAboutLetters, Backfill, Live, LostSlot, LostStream, Replay, Retention, Retry, SetAside, Sql, Tail,
};

pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) shape: Shape,
    pub(super) work: Work,
    /// Divides the number of events, for a path that does much more for each of them.
    pub(super) divisor: u32,
}

const fn case(name: &'static str, shape: Shape, work: Work, divisor: u32) -> Case {
    Case { name, shape, work, divisor }
}

const BY_LSN: &str = "replay --from journal --from-lsn 0/1 --yes";
const BY_TIME: &str = "replay --since 1d --yes";
const VERIFY: Work = Ask("verify --json", "{events}");
const STATUS: Work = Ask("status --json", "{events}");
const TRACE: Work = Ask("trace {id} --json", "stored");

const SCHEDULE: &str = "SELECT count(waljet.schedule('order.due', n, now())) FROM generate_series(1, {events}) n";
const CANCEL: &str = "SELECT count(*) FROM generate_series(1, {events}) n WHERE waljet.cancel('order.due', n)";
const FIRE: &str = "SELECT count(*) FROM waljet.fire_timers(now())";
const MARK: &str = "SELECT count(*) FROM generate_series(1, {events}) n WHERE waljet.first_time('billing', n::text)";
/// The age of an id is counted from the newest one.
const MARK_NEWEST: &str = "SELECT {events}::bigint WHERE waljet.first_time('billing', 'newest')";
const FORGET: &str = "SELECT waljet.forget('billing', '0 s', {events})::bigint";

/// The first row is the one that the others are compared with.
pub(super) const CASES: &[Case] = &[
    case("live", Plain, Live, 1),
    case("live, shared stream with batches and numeric ids", SharedNumbers, Live, 1),
    case("live, shared work queue with batches and numeric ids", WorkQueue, Live, 1),
    case("live, shared stream without batches, one busy aggregate", SharedBusy, Live, 10),
    case("repair of a lost stream", Plain, LostStream, 1),
    case("repair of a lost shared stream without batches", Shared, LostStream, 1),
    case("repair of a lost slot, no row published", Plain, LostSlot { is_published: false }, 1),
    case("repair of a lost slot, most rows published", Plain, LostSlot { is_published: true }, 1),
    case("dead letters: setting events aside", Plain, SetAside, 10),
    case("dead-letters retry", Plain, Retry, 10),
    case("dead-letters list", Plain, AskAboutLetters("dead-letters list --json", "message-too-large"), 10),
    case("replay by LSN", Plain, Replay(&[BY_LSN]), 1),
    case("replay by time", Plain, Replay(&[BY_TIME]), 1),
    case("replay by time after another replay", Plain, Replay(&[BY_LSN, BY_TIME]), 1),
    case("tail --json", Plain, Tail, 1),
    case("init --backfill", Plain, Backfill, 1),
    case("verify", Plain, VERIFY, 1),
    case("retention --yes", Plain, Retention, 1),
    case("trace of the oldest event", Plain, TRACE, 1),
    case("trace of an aggregate", Plain, Ask("trace --aggregate order/2 --json", "stored"), 1),
    case("seek --event", Plain, Ask("seek --event {id} --json", "\"sequence\": 1"), 1),
    case("seek --time", Plain, Ask("seek --time 1d --json", "\"sequence\": 1"), 1),
    case("wait", Plain, Ask("wait --json", "true"), 1),
    case("status", Plain, STATUS, 1),
    case("check", Plain, Ask("check --json", "slot"), 1),
    case("GET /overview", Plain, Ask("GET /overview", "OUTBOX"), 1),
    case("GET /events of an aggregate", Plain, Ask("GET /events?search=order/2", "stored"), 1),
    case("GET /events of a type that none has", Plain, Ask("GET /events?type=order.none", "[]"), 1),
    case("GET /event, the oldest", Plain, Ask("GET /event?id={id}", "stored"), 1),
    case("GET /dead-letters", Plain, AskAboutLetters("GET /dead-letters", "message-too-large"), 10),
    case("SQL: schedule", Plain, Sql(&[SCHEDULE]), 10),
    case("SQL: cancel", Plain, Sql(&[SCHEDULE, CANCEL]), 10),
    case("SQL: fire_timers", Plain, Sql(&[SCHEDULE, FIRE]), 10),
    case("SQL: first_time", Plain, Sql(&[MARK]), 10),
    case("SQL: forget", Plain, Sql(&[MARK, MARK_NEWEST, FORGET]), 10),
    case("100 KB payloads: live", Large, Live, 100),
    case("100 KB payloads: init --backfill", Large, Backfill, 100),
    case("100 KB payloads: repair of a lost stream", Large, LostStream, 100),
    case("100 KB payloads: tail --json", Large, Tail, 100),
    case("100 KB payloads: verify", Large, VERIFY, 100),
    case("one busy aggregate: live", Busy, Live, 1),
    case("one busy aggregate: dead-letters retry", Busy, Retry, 10),
    case("1,000 consumers: live", Consumers, Live, 1),
    case("1,000 consumers: repair of a lost stream", Consumers, LostStream, 1),
    case("1,000 consumers: consumers list", Consumers, Ask("consumers list --json", "reader-999"), 1),
    case("1,000 consumers: status", Consumers, STATUS, 1),
    case("5 ms to each server: live", Far, Live, 1),
    case("5 ms to each server: init --backfill", Far, Backfill, 1),
    case("5 ms to each server: repair of a lost stream", Far, LostStream, 1),
    case("5 ms to each server: replay by LSN", Far, Replay(&[BY_LSN]), 1),
    case("5 ms to each server: dead-letters retry", Far, Retry, 10),
    case("5 ms to each server: tail --json", Far, Tail, 1),
    case("5 ms to each server: verify", Far, VERIFY, 1),
    case("5 ms to each server: trace of the oldest event", Far, TRACE, 1),
];
