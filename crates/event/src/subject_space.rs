//! All subjects that a relay publishes to, or that a reader reads.

use std::fmt;

use crate::filter::{covers, overlap};

/// The subjects that match any of some filters, such as `orders.>` and `payments.>`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SubjectSpace(Vec<String>);

impl SubjectSpace {
    /// Returns the subject filters.
    #[must_use]
    pub fn filters(&self) -> &[String] {
        &self.0
    }

    /// Returns the filter if there is only one. Some JetStream requests do not accept several.
    #[must_use]
    pub fn single_filter(&self) -> Option<&str> {
        match self.filters() {
            [filter] => Some(filter),
            _ => None,
        }
    }

    /// Returns whether the space includes this subject, or every subject that this filter matches.
    #[must_use]
    pub fn covers(&self, filter: &str) -> bool {
        self.0.iter().any(|own| covers(own, filter))
    }

    /// Returns whether the space includes any subject that this filter matches.
    #[must_use]
    pub fn overlaps(&self, filter: &str) -> bool {
        self.0.iter().any(|own| overlap(own, filter))
    }

    /// Returns whether a stream with these filters stores every subject of the space.
    #[must_use]
    pub fn is_within(&self, filters: &[String]) -> bool {
        self.0.iter().all(|own| filters.iter().any(|filter| covers(filter, own)))
    }
}

impl From<Vec<String>> for SubjectSpace {
    fn from(filters: Vec<String>) -> Self {
        Self(filters)
    }
}

impl From<&str> for SubjectSpace {
    fn from(filter: &str) -> Self {
        Self(vec![filter.to_owned()])
    }
}

impl From<&String> for SubjectSpace {
    fn from(filter: &String) -> Self {
        filter.as_str().into()
    }
}

impl From<&Self> for SubjectSpace {
    fn from(space: &Self) -> Self {
        space.clone()
    }
}

impl fmt::Display for SubjectSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(", "))
    }
}

impl fmt::Debug for SubjectSpace {
    /// Puts each filter in quotes, as messages do with names.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(|filter| format!("{filter:?}")).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_needs_one_of_its_filters_and_a_stream_needs_all() {
        let filters = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let space = SubjectSpace::from(filters("orders.> payments.*"));
        assert!(space.covers("payments.taken") && !space.covers("payments.card.taken"));
        assert!(space.overlaps("payments.>") && !space.covers("payments.>") && !space.overlaps("mail.>"));
        assert!(space.is_within(&filters("mail.> payments.> orders.>")) && !space.is_within(&filters("orders.>")));
        assert_eq!((space.single_filter(), SubjectSpace::from("a.>").single_filter()), (None, Some("a.>")));
    }
}
