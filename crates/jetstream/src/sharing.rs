//! Reads from a stream's settings whether it has other publishers.

use waljet_event::SubjectSpace;
use waljet_pipeline::Sharing;

use crate::connect::api::StreamInfo;

/// Returns the signs of other publishers in the settings of a stream. `space` has the relay's subjects.
pub(crate) fn of(StreamInfo { config, .. }: &StreamInfo, space: &SubjectSpace) -> Sharing {
    let has_other_subjects = config.subjects.iter().any(|filter| !space.covers(filter));
    Sharing {
        has_foreign_subjects: has_other_subjects && space.is_within(&config.subjects),
        stores_foreign_messages: has_other_subjects || config.sources.is_some(),
        ..Sharing::default()
    }
}
