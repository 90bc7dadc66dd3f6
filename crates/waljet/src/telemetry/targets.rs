//! Keeps log filters working that name a module (a `tracing` target) by the path that it had before it was renamed.

/// The earlier and the current path of each renamed module that writes to the log.
const RENAMED: &[(&str, &str)] = &[
    ("waljet_admin::guard", "waljet_admin::access"),
    ("waljet_engine::keeper", "waljet_engine::db_writer"),
    ("waljet_ops::consumers::monitor", "waljet_ops::consumers::status_tracker"),
    ("waljet_pipeline::delivery::intake", "waljet_pipeline::delivery::source_task"),
    ("waljet_pipeline::delivery::intake::connection", "waljet_pipeline::delivery::source_task::connection"),
    ("waljet_pipeline::delivery::keeper", "waljet_pipeline::delivery::checkpoint_writer"),
    ("waljet_pipeline::delivery::queue", "waljet_pipeline::delivery::sink_state"),
    ("waljet_pipeline::delivery::queue::committed_again", "waljet_pipeline::delivery::sink_state::committed_again"),
    ("waljet_pipeline::delivery::queue::dead_letters", "waljet_pipeline::delivery::sink_state::dead_letters"),
    ("waljet_pipeline::delivery::queue::opening", "waljet_pipeline::delivery::sink_state::opening"),
    ("waljet_pipeline::delivery::queue::outcome", "waljet_pipeline::delivery::sink_state::acks"),
    ("waljet_pipeline::delivery::queue::outcome::same_id", "waljet_pipeline::delivery::sink_state::acks::same_id"),
    ("waljet_pipeline::delivery::queue::returning", "waljet_pipeline::delivery::sink_state::returning"),
    ("waljet_pipeline::delivery::republish", "waljet_pipeline::delivery::replay"),
    ("waljet_pipeline::recovery::remains", "waljet_pipeline::recovery::retained_range"),
    ("waljet_postgres::connect::control::logging_in", "waljet_postgres::connect::control_connection::logging_in"),
    (
        "waljet_postgres::source::replication::child_monitor",
        "waljet_postgres::source::replication::child_table_tracker",
    ),
    ("waljet_postgres::source::replication::slot_monitor", "waljet_postgres::source::replication::slot_tracker"),
    ("waljet_postgres::source::replication::watch", "waljet_postgres::source::replication::publication_watch"),
    ("waljet_relay::catch_up::site", "waljet_relay::catch_up::backend"),
    ("waljet_relay::make_way", "waljet_relay::replay_handshake"),
    ("waljet_supervisor::serve::turn", "waljet_supervisor::serve::cycle"),
];

/// Adds a directive for each renamed module that the filter would have matched under its earlier path.
pub(super) fn with_current_paths(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    // Several directives can match one renamed module, and each adds a directive for its current path. Of those, the
    // last one applies, so sort the most specific (longest) target to the end.
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = String::new();
    for (earlier, current) in RENAMED {
        for (target, rest) in &directives {
            if earlier.starts_with(target) && !current.starts_with(target) {
                added.push_str(&format!("{current}{rest},"));
            }
        }
    }
    added + filter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_with_an_earlier_path_also_names_the_current_one() {
        for (earlier, current) in RENAMED {
            let filter = with_current_paths(&format!("info,{earlier}=debug"));
            assert!(filter.split(',').any(|directive| directive == format!("{current}=debug")), "{filter}");
        }
    }

    #[test]
    fn other_filters_are_unchanged() {
        for filter in ["", "info", "warn,waljet_pipeline=debug", "waljet[run{a=1,b=2}]=trace"] {
            assert_eq!(with_current_paths(filter), filter);
        }
    }
}
