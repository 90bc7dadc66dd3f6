//! Decides whether an event matches a target (a webhook endpoint): by tenant, type, whether that type is public,
//! schema version, and the time at which the target was created.

use std::borrow::Cow;
use std::cell::OnceCell;

use waljet_event::{Position, headers};
use waljet_stream::{Event, WrittenRow};

use crate::message::version_of;
use crate::mismatch::Mismatch;
use crate::rules::Time;
use crate::store::TargetRow;

/// A pattern with several wildcards is matched only against this many bytes at each end of the type, which bounds the
/// time.
const MATCHED_END_BYTES: usize = 256;

impl TargetRow {
    /// Returns whether the target's tenant, types and versions match an event.
    pub(crate) fn wants(&self, event: &Event) -> bool {
        self.wants_tenant(event.tenant_id().as_deref())
            && self.wants_version(event)
            && self.wants_type(&event.full_type())
    }

    /// Returns why an event does not match the target, or `None` if it matches.
    #[must_use]
    pub fn mismatch(&self, event: &Event, stored_at: Time) -> Option<Mismatch> {
        if !self.wants_tenant(event.tenant_id().as_deref()) {
            Some(Mismatch::Tenant)
        } else if !matches_any(&self.options.events, &event.full_type()) {
            Some(Mismatch::Type)
        } else if !self.may_see_type(&event.full_type()) {
            Some(Mismatch::Private)
        } else if !self.wants_version(event) {
            Some(Mismatch::Version)
        } else {
            (!self.precedes(&Commit::of(event, stored_at))).then_some(Mismatch::Age)
        }
    }

    pub(super) fn wants_tenant(&self, tenant: Option<&str>) -> bool {
        let own = self.options.tenant_id.as_deref();
        own == tenant || own.is_none() && self.options.all_tenants
    }

    pub(super) fn wants_type(&self, event_type: &str) -> bool {
        matches_any(&self.options.events, event_type) && self.may_see_type(event_type)
    }

    /// While no type is public, any type may become so. The target then gets no requests, and keeps its place in the
    /// stream. The first list selects its events again.
    fn may_see_type(&self, event_type: &str) -> bool {
        self.public_types.as_deref().is_none_or(|public| public.is_empty() || matches_any(public, event_type))
    }

    pub(super) fn wants_version(&self, event: &Event) -> bool {
        let wanted = self.options.schema_versions.as_ref();
        wanted.is_none_or(|wanted| version_of(event).parse().is_ok_and(|version| wanted.contains(&version)))
    }

    /// Returns whether an event was committed after the target's row was inserted, or may have been.
    pub(super) fn precedes(&self, commit: &Commit<'_>) -> bool {
        match commit.written {
            // An event that a catch-up (the repair of a gap) published from the outbox table has the position and time
            // of the catch-up. Its row says when it was really written.
            Some(row) => row.may_be_committed_since(self.created_at.0, self.created_xmin),
            // The event counts as older than the target only if both its LSN and its time say so. Either alone can
            // mislead: a clock can be set back, and a restored database has lower LSNs.
            None => commit.lsn.is_some_and(|lsn| lsn >= self.created_lsn) || commit.time() >= self.created_at,
        }
    }
}

/// What a message says about the transaction of its event.
pub(super) struct Commit<'a> {
    event: &'a Event,
    stored_at: Time,
    lsn: Option<u64>,
    /// Parsed only if the LSN does not decide.
    time: OnceCell<Time>,
    /// When the outbox row was written, if the message says so.
    written: Option<WrittenRow>,
}

impl<'a> Commit<'a> {
    pub(super) fn of(event: &'a Event, stored_at: Time) -> Self {
        let position = event.header(headers::POSITION).or_else(|| event.header(headers::REPLAY_POSITION));
        let lsn = position.and_then(|text| text.parse::<Position>().ok()).map(|position| position.commit_lsn.0);
        Self { event, stored_at, lsn, time: OnceCell::new(), written: WrittenRow::of(event) }
    }

    fn time(&self) -> Time {
        *self.time.get_or_init(|| time_in(self.event, headers::COMMIT_TIME).unwrap_or(self.stored_at))
    }
}

fn time_in(event: &Event, header: &str) -> Option<Time> {
    Some(Time(headers::parse_commit_time(&event.header(header)?)?.0))
}

fn matches_any(patterns: &[String], event_type: &str) -> bool {
    let ends = ends(event_type);
    patterns.iter().any(|pattern| {
        // `ends` is owned only if the type was shortened. That form is for patterns with two or more wildcards.
        let is_cut = matches!(ends, Cow::Owned(_)) && pattern.matches('*').nth(1).is_some();
        waljet_pipeline::matches_pattern(pattern, if is_cut { &ends } else { event_type })
    })
}

/// Returns a type, without its middle if it is very long.
fn ends(event_type: &str) -> Cow<'_, str> {
    let bytes = event_type.as_bytes();
    if bytes.len() <= 2 * MATCHED_END_BYTES {
        return event_type.into();
    }
    // A zero byte marks the cut. No pattern contains one (PostgreSQL cannot store it), so only a wildcard can span it.
    let cut = [&bytes[..MATCHED_END_BYTES], b"\0", &bytes[bytes.len() - MATCHED_END_BYTES..]].concat();
    String::from_utf8_lossy(&cut).into_owned().into()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use waljet_stream::StoredHead;

    use super::*;

    /// Returns a target that was inserted at noon, at LSN 4096, while transaction 700 was the oldest.
    fn target(columns: &Value) -> TargetRow {
        let mut row = json!({
            "id": 1, "name": "a", "events": ["*"], "order": "none", "concurrency": 1, "body": "raw",
            "signature": "hmac", "paused": false, "configured": false, "secret_version": 1, "start_after": 0,
            "created_at": "2026-12-01T12:00:00Z", "created_position": 4096, "created_xmin": 700,
            "private_types": true, "all_tenants": true,
        });
        row.as_object_mut().unwrap().extend(columns.as_object().unwrap().clone());
        serde_json::from_value(row).unwrap()
    }

    fn event(headers: &[(&str, &str)]) -> Event {
        let head = json!({ "id": "1", "subject": "outbox.order.paid", "headers": headers });
        serde_json::from_value::<StoredHead>(head).unwrap().with_payload(Vec::new())
    }

    #[test]
    fn the_column_decides_about_the_tenant_also_if_it_is_null() {
        let wants = |headers| target(&json!({ "tenant_id": "acme" })).wants(&event(headers));
        assert!(wants(&[("Waljet-Tenant-Id", "acme"), ("Tenant-Id", "globex")]));
        assert!(!wants(&[("Waljet-Tenant-Id", "globex"), ("Tenant-Id", "acme")]));
        assert!(!wants(&[("Waljet-Tenant-Id", ""), ("Tenant-Id", "acme")]));
        assert!(wants(&[("Tenant-Id", "acme")]) && !wants(&[]));
    }

    #[test]
    fn a_message_without_a_schema_version_has_version_1() {
        let wants = |versions: Value, headers| target(&json!({ "schema_versions": versions })).wants(&event(headers));
        assert!(wants(json!([1, 3]), &[]) && !wants(json!([2]), &[]));
        assert!(wants(json!([2]), &[("Schema-Version", "2")]) && !wants(json!([1]), &[("Schema-Version", "2")]));
        assert!(wants(Value::Null, &[("Schema-Version", "beta")]) && !wants(json!([1]), &[("Schema-Version", "beta")]));
    }

    #[test]
    fn patterns_search_only_the_ends_of_a_very_long_type() {
        let long = format!("order.{0}middle{0}.paid", "\u{e9}".repeat(1000));
        let wants = |pattern: &str| target(&json!({ "events": [pattern] })).wants_type(&long);
        assert_eq!([long.as_str(), "order.*", "*der*pai*", "*middle*"].map(wants), [true, true, true, false]);
    }

    #[test]
    fn an_event_of_a_catch_up_is_as_old_as_its_row() {
        let gets = |time, xid| {
            let time = format!("2026-12-01T{time}Z");
            let headers = [("Waljet-Position", "1:1:0/9007:0"), ("Waljet-Row-Time", &*time), ("Waljet-Row-Xid", xid)];
            target(&json!({})).precedes(&Commit::of(&event(&headers), Time(i64::MAX)))
        };
        assert!(!gets("11:59:59", "699") && !gets("11:00:00", ""));
        assert!(gets("11:59:59", "700"), "it may be of the same transaction");
        assert!(gets("12:00:01", "5"), "another cluster has other transaction ids");
    }

    #[test]
    fn a_row_that_a_catch_up_has_found_before_the_target_existed_is_older() {
        let gets = |found| {
            let row = ("Waljet-Row-Time", "2026-12-01T11:59:00Z");
            let headers = [("Waljet-Position", "1:1:0/9007:0"), row, ("Waljet-Commit-Time", found)];
            target(&json!({})).precedes(&Commit::of(&event(&headers), Time(i64::MAX)))
        };
        assert!(!gets("2026-12-01T11:59:59Z") && gets("2026-12-01T12:00:01Z"));
    }
}
