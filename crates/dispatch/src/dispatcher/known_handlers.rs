//! A parse cache for the list of handlers in workers' requests, so that each distinct list is parsed only once.
//!
//! Each request has the whole state of its worker. With a thousand handlers, their list is nearly all of it, and it is
//! the same in each request.

use std::collections::VecDeque;

use serde::Deserialize;
use serde_json::value::RawValue;

use super::rules::Handlers;

/// How many lists are cached. The replicas of one service all send the same list.
const MAX_CACHED_LISTS: usize = 64;
/// The text that precedes the list in a request's JSON.
const HANDLERS_KEY: &[u8] = br#""handlers":"#;

/// The most recently parsed lists, each as JSON and in parsed form.
#[derive(Default)]
pub(super) struct KnownHandlers(VecDeque<(Box<[u8]>, Handlers)>);

impl KnownHandlers {
    /// If a request contains a cached list, returns the request with an empty list instead, and the cached handlers.
    ///
    /// This is only a text search, which could match inside another JSON member. The caller has to check that the
    /// returned request really has no handlers left.
    pub(super) fn take_out(&self, request: &[u8]) -> Option<(Vec<u8>, Handlers)> {
        let member = request.windows(HANDLERS_KEY.len()).position(|text| text == HANDLERS_KEY)?;
        let (before, value) = request.split_at(member + HANDLERS_KEY.len());
        let value = value.trim_ascii_start();
        self.0.iter().find_map(|(json, handlers)| {
            let after = value.strip_prefix(&**json)?;
            Some(([before, b"[]", after].concat(), handlers.clone()))
        })
    }

    /// Caches the parsed handlers of a request.
    pub(super) fn add(&mut self, request: &[u8], handlers: &Handlers) {
        #[derive(Deserialize)]
        struct RawHandlers<'a> {
            #[serde(borrow)]
            handlers: &'a RawValue,
        }
        if let Ok(request) = serde_json::from_slice::<RawHandlers<'_>>(request) {
            self.0.push_front((request.handlers.get().as_bytes().into(), handlers.clone()));
            self.0.truncate(MAX_CACHED_LISTS);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::super::transport::read_request;
    use super::*;

    /// Each request is parsed with an empty cache and twice with a filled one. Some have `"handlers":` in another
    /// member, and the last two are invalid.
    #[test]
    fn a_request_means_the_same_whether_its_handlers_are_known_or_not() {
        let mut known = KnownHandlers::default();
        for request in [
            r#"{"concurrency": 1, "handlers": [{"types": ["a"]}]}"#,
            r#"{"worker": "\"handlers\":", "concurrency": 2, "handlers":  [{"types": ["a"]}], "working": ["t-4"]}"#,
            r#"{"concurrency": 1, "handlers": [{"types": ["a"]}, {"types": ["b"]}]}"#,
            r#"{"later": {"handlers": [{"types": ["a"]}]}, "concurrency": 1, "handlers": [{"types": ["c"]}]}"#,
            r#"{"concurrency": 1001, "handlers": [{"types": ["a"]}]}"#,
            r#"{"concurrency": 1, "handlers": [{"types": ["a"]}]]}"#,
        ] {
            let read = |known: &mut KnownHandlers| {
                let read = read_request(request.as_bytes(), known, "t-");
                read.map(|(name, one)| (name, one.concurrency, one.options, one.working.len()))
            };
            let expected = read(&mut KnownHandlers::default());
            assert_eq!([read(&mut known), read(&mut known)], [expected.clone(), expected], "{request}");
        }
        let (rest, _) = known.take_out(br#"{"handlers": [{"types": ["a"]}], "concurrency": 1}"#).unwrap();
        assert_eq!(rest, br#"{"handlers":[], "concurrency": 1}"#);
    }
}
