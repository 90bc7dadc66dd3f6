//! Derives the time zone of a table's `timestamp` columns, for `waljet config detect`.
//!
//! A relay publishes most rows within seconds. So in the right zone, the smallest delay between a row's time and its
//! message is close to zero, and in a wrong one it is about a whole number of hours.

use std::ops::Range;

use serde_json::Value;
use waljet_pipeline::TimeZone;

use super::columns::ColumnPlan;
use super::pairing::Pairs;
use super::setting::Setting;

/// The smallest delay that is plausible, in microseconds. It can be negative, because the clocks differ.
const PLAUSIBLE_DELAY: Range<i64> = -120_000_000..600_000_000;

/// Returns the `time_zone` setting of a table, if it needs one. `default` is the database's default zone.
pub(super) fn setting(
    plan: &ColumnPlan<'_>,
    is_local: impl Fn(&str) -> bool,
    pairs: Option<&Pairs<'_>>,
    default: Option<&TimeZone>,
) -> Option<Setting> {
    let column = [&plan.created_at.name, &plan.not_before.name].into_iter().find(|name| is_local(name))?;
    let derived = pairs.filter(|_| *column == plan.created_at.name).and_then(|pairs| derive(column, pairs, default));
    derived.or_else(|| {
        (default != Some(&TimeZone::UTC)).then(|| {
            Setting::new("time_zone", Value::Null).doubt(format!(
                "No message shows in which time zone your service writes {column:?}. Set time_zone to \"UTC\" for most \
                 ORMs, or to the result of SHOW TimeZone if the values come from DEFAULT now()."
            ))
        })
    })
}

fn derive(name: &str, pairs: &Pairs<'_>, default: Option<&TimeZone>) -> Option<Setting> {
    let column = pairs.rows.columns.iter().find(|column| column.name == name)?;
    let fits = |zone: &TimeZone| {
        let delays = (column.values.iter().zip(&pairs.messages))
            .filter_map(|(value, (_, message))| Some(message.time.0 - zone.instant(value.as_deref()?)?.0));
        delays.min().is_some_and(|delay| PLAUSIBLE_DELAY.contains(&delay))
    };
    let setting = |zone: &TimeZone| Setting::new("time_zone", zone.name());
    if let Some(local) = default.filter(|zone| fits(zone)) {
        // In winter, London's time is UTC.
        let doubt = format!("The messages also fit \"UTC\". Use that if your service writes {name:?} in UTC all year.");
        return Some(setting(local).doubt_if(*local != TimeZone::UTC && fits(&TimeZone::UTC), doubt));
    }
    if fits(&TimeZone::UTC) {
        return Some(setting(&TimeZone::UTC));
    }
    // The service has a zone of its own. The messages show only its present offset.
    let names = (-14..=12).map(|hours| format!("Etc/GMT{hours:+}")).chain(["Asia/Kolkata".to_owned()]);
    let zone = names.filter_map(|name| TimeZone::named(&name)).find(fits)?;
    Some(setting(&zone).doubt(format!(
        "The messages show this offset in {name:?}, but not its daylight saving time. Write the name of your service's \
         zone, such as \"Europe/Berlin\", or \"UTC\" if your present relay was merely that late."
    )))
}
