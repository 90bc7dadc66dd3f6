//! Implements [`PurgeableStream`]: the requests with which old events are removed.

use std::ops::{ControlFlow, Range};

use futures_util::future::try_join_all;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pipeline::journal::Call;
use waljet_pipeline::journal::purge::{ConsumerList, PurgeFacts, PurgeableStream, Removal};
use waljet_stream::Message;

use super::StreamOfJournal;
use crate::connect::api::JetStreamApi;
use crate::connect::api_error::ApiError;
use crate::connect::version::version;
use crate::read::durable::ConsumerInfo;
use crate::read::scan::{HeaderScan, ScannedMessage};

/// How many deletions are requested at the same time.
const CONCURRENT_DELETIONS: usize = 64;

impl StreamOfJournal {
    /// Returns the API for requests that may be denied, which the sink would take for a failure to publish.
    async fn api_that_may_be_denied(&self) -> Result<JetStreamApi, Fault> {
        let api = self.api()?;
        Ok(if self.is_built_in { api } else { api.on_new_connection().await })
    }

    async fn delete_if_present(&self, api: &JetStreamApi, sequence: u64) -> Result<(), ApiError> {
        match api.delete_message(self.name(), sequence).await {
            // The error for an absent message differs between versions and kinds of storage.
            Err(ApiError::Broker { .. }) if api.head(self.name(), sequence).await?.is_none() => Ok(()),
            deleted => deleted,
        }
    }
}

impl PurgeableStream for StreamOfJournal {
    fn purge_facts(&self) -> Call<'_, PurgeFacts> {
        Box::pin(async move {
            let api = self.api()?;
            let info = api.state(self.name()).await?;
            let event_subjects = self.own_subjects(&info);
            let own_subjects = match self.sharing(&info).stores_foreign_messages {
                // A subject transform may store others' messages under the same subjects as ours.
                true => self.options.subject_space.filters().to_vec(),
                false if self.is_built_in => vec![">".to_owned()],
                false => event_subjects.clone(),
            };
            // The connected server may be a leaf node. From 2.11 on, the leader adds its version to the metadata.
            let leader = info.config.metadata["_nats.ver"].as_str().and_then(version);
            Ok(PurgeFacts {
                first: if info.state.messages == 0 { info.state.last_seq + 1 } else { info.state.first_seq },
                last: info.state.last_seq,
                event_subjects,
                own_subjects,
                is_built_in: self.is_built_in,
                version: leader.min(version(&api.server().version)),
            })
        })
    }

    fn consumers(&self) -> Call<'_, ConsumerList> {
        Box::pin(async move {
            let listed = self.api_that_may_be_denied().await?.list_consumers(self.name(), usize::MAX).await;
            let listed = listed.map_err(self.failed("list the consumers"))?;
            let consumers = listed.described.into_iter().filter_map(ConsumerInfo::into_listed).collect();
            Ok(ConsumerList { consumers, missing: listed.unavailable })
        })
    }

    fn next_message<'a>(&'a self, filter: &'a str, from: u64) -> Call<'a, Option<(u64, Timestamp)>> {
        Box::pin(async move {
            let found = self.api()?.next_head(self.name(), filter, from).await;
            let position = found.map_err(self.failed("read a message"))?.map(|head| Message::from(head).position);
            Ok(position.map(|position| (position.sequence, Timestamp(position.stored_at))))
        })
    }

    fn subjects(&self, range: Range<u64>) -> Call<'_, Vec<(u64, String)>> {
        Box::pin(async move {
            let (api, mut found) = (self.api()?, Vec::new());
            let info = api.state(self.name()).await?;
            let mut take = |head: ScannedMessage| {
                let message = Message::from(head);
                found.push((message.position.sequence, message.subject));
                ControlFlow::Continue(())
            };
            let mut scan = HeaderScan::of_all_subjects(&api, self.name(), &info);
            scan.read_heads(range.start..=range.end - 1, &mut take).await?;
            Ok(found)
        })
    }

    fn remove(&self, removal: Removal) -> Call<'_, ()> {
        Box::pin(async move {
            let (api, failed) = (self.api_that_may_be_denied().await?, self.failed("remove expired events"));
            match removal {
                Removal::Before(end) => api.purge(self.name(), "", Some(end - 1)).await.map_err(failed),
                Removal::Matching(filter, end) => api.purge(self.name(), &filter, Some(end - 1)).await.map_err(failed),
                Removal::Messages(sequences) => {
                    for batch in sequences.chunks(CONCURRENT_DELETIONS) {
                        let deletions = batch.iter().map(|sequence| self.delete_if_present(&api, *sequence));
                        try_join_all(deletions).await.map_err(&failed)?;
                    }
                    Ok(())
                }
            }
        })
    }
}
