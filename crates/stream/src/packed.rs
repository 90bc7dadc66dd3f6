//! A compact in-memory representation of message headers. A reader holds thousands of messages, and a separate string
//! for each name and value would take three times the memory, and twenty allocations.

use std::fmt;

/// Names and values in one string, in their order.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PackedHeaders {
    text: Box<str>,
    /// For each header, where its name begins, where its value begins, and where that ends.
    bounds: Box<[[u32; 3]]>,
}

impl PackedHeaders {
    /// Copies names and values.
    pub fn new(headers: &[(impl AsRef<str>, impl AsRef<str>)]) -> Self {
        let pairs = headers.iter().map(|(name, value)| (name.as_ref(), value.as_ref()));
        let mut text = String::with_capacity(pairs.clone().map(|(name, value)| name.len() + value.len()).sum());
        // A message of NATS has at most 64 MiB, so each offset fits.
        let mut append = |part: &str| {
            text.push_str(part);
            text.len() as u32
        };
        // `append` returns the offset after its text, so appending nothing gives the offset at which the name begins.
        let bounds = pairs.map(|(name, value)| [append(""), append(name), append(value)]).collect();
        Self { text: text.into(), bounds }
    }

    /// Returns the first value of a header.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        // Compare as bytes, so that most names are ruled out by their length alone.
        let has_name =
            |[from, to, _]: &&[u32; 3]| self.text.as_bytes().get(*from as usize..*to as usize) == Some(name.as_bytes());
        let &[_, value, end] = self.bounds.iter().find(has_name)?;
        self.text.get(value as usize..end as usize)
    }

    /// Returns the header block in wire format, without the final empty line.
    #[must_use]
    pub fn block(&self) -> String {
        let lines = self.iter().flat_map(|(name, value)| [name, ": ", value, "\r\n"]);
        std::iter::once("NATS/1.0\r\n").chain(lines).collect()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.text.len()
    }

    /// Returns names and values.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        let part = |from: u32, to: u32| self.text.get(from as usize..to as usize).unwrap_or_default();
        self.bounds.iter().map(move |&[name, value, end]| (part(name, value), part(value, end)))
    }
}

impl fmt::Debug for PackedHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_and_repeated_headers_come_back_as_they_were() {
        let headers = [("a", ""), ("Zo\u{eb}", "1: 2"), ("a", "\u{1f980}")];
        assert_eq!(PackedHeaders::new(&headers).iter().collect::<Vec<_>>(), headers);
    }
}
