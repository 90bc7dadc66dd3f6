//! The overview behind the status page: each stage that events pass through, and the problems that need attention.
//!
//! It queries PostgreSQL and NATS through `StatusCaches`, not the processes. So it also covers stopped parts (such as
//! the relay, a consumer or the webhook deliverer), and is the same in every process. `rules` turns the state of each
//! part into problems. A target is a webhook endpoint, and a durable consumer is one of NATS's own.

mod caches;
mod metrics;
mod rules;

use std::sync::Arc;

use serde::Serialize;
use waljet_config::Config;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_jetstream::DurableConsumer;
use waljet_job::now;
use waljet_postgres::ConnectOptions;
use waljet_relay::assemble::RelayStatus;

pub use self::caches::StatusCaches;
pub(crate) use self::caches::{RelaySample, durable_consumers};
pub(crate) use self::rules::{of_colocated_part, of_dead_letters, of_durable, of_holes, of_target};
use crate::PartStatus;
use crate::consumers::ConsumerState;
use crate::consumers::problems::of_consumer;
use crate::consumers::status_tracker::AllConsumers;
pub use crate::problem::{Condition, Problem, SystemPart};
use crate::targets::status_tracker::Webhooks;
use crate::{Operation, OperationOutcome};

/// All parts at one moment. Scripts rely on the member names.
#[derive(Debug, Default, Serialize)]
pub struct Overview {
    read_at: Timestamp,
    /// The outbox, the stream, and everything that reads the stream.
    pub stages: Vec<Stage>,
    /// What needs attention, the worst first.
    pub problems: Vec<Problem>,
    pub(crate) consumers: Vec<ConsumerState>,
    durable_consumers: Vec<DurableConsumer>,
    webhooks: Option<Webhooks>,
    /// The flags that the status page appends to the commands that it suggests.
    command_flags: String,
}

/// One stage of the pipeline, such as the outbox, the stream or a consumer.
#[derive(Debug, Serialize)]
pub struct Stage {
    part: SystemPart,
    name: String,
    condition: Condition,
    /// The condition in a word or two.
    state: &'static str,
    #[serde(flatten)]
    figures: Figures,
}

/// The throughput and backlog of a stage.
#[derive(Debug, Default, Serialize)]
struct Figures {
    /// A counter of events, for the rate.
    count: Option<u64>,
    /// A description of the backlog.
    backlog: Option<String>,
    /// The age of the oldest waiting event.
    lag_seconds: Option<f64>,
}

/// Reads the problems of timers, consumers and targets, but not of the relay. The most severe comes first.
pub fn problems(config: &Config) -> Operation<'_, Vec<Problem>> {
    Box::pin(async move { Ok(apart_from_the_relay(config).await?.map(|overview| overview.problems)) })
}

/// Reads the timers, the consumers and the targets once.
pub(crate) fn apart_from_the_relay(config: &Config) -> Operation<'_, Overview> {
    Box::pin(async move {
        let caches = StatusCaches::on_demand(&Arc::new(config.clone()));
        Ok(OperationOutcome::of(caches.apart_from_the_relay(config).await))
    })
}

impl StatusCaches {
    /// Builds the overview in a process that knows the state of its own relay and of the co-located parts.
    pub async fn overview_of_process(
        &self,
        config: &Config,
        (relay, parts): (Option<RelayStatus>, &[PartStatus]),
        search: &str,
    ) -> Overview {
        self.consumers.want_counts();
        let mut overview = self.overview(config, relay.and_then(RelaySample::of), search).await;
        parts.iter().filter_map(of_colocated_part).for_each(|problem| overview.add_stopped(problem));
        overview
    }

    /// Reads all parts. Only targets that match `search` are listed.
    pub(crate) async fn overview(&self, config: &Config, own_relay: Option<RelaySample>, search: &str) -> Overview {
        let relay = async {
            match own_relay {
                Some(relay) => Ok(relay),
                None => self.relay.read().await,
            }
        };
        let (relay, mut overview) = tokio::join!(relay, self.apart_from_the_relay(config));
        // The relay's state is shown as the first stage, the outbox.
        let problems = match &relay {
            Ok(relay) => rules::of_relay(relay),
            Err(why) => vec![rules::unread(SystemPart::Relay, "", why)],
        };
        let (count, lag_seconds) = relay.map_or((None, None), |relay| (relay.settled, relay.lag_seconds));
        let figures = Figures { count, backlog: rules::lag(lag_seconds), lag_seconds };
        let outbox = Stage { figures, ..Stage::of(SystemPart::Outbox, &config.relay.table_names(), &problems) };
        overview.command_flags = config.relay.invocation.flags();
        overview.stages.insert(0, outbox);
        overview.problems.splice(0..0, problems);
        overview.problems.sort_by_key(|problem| problem.condition);
        if let Some(webhooks) = overview.webhooks.as_mut().filter(|_| !search.is_empty()) {
            webhooks.targets = self.targets.search(search).await;
        }
        overview
    }

    /// Builds the stages and problems of the timers, the stream, the consumers and the webhooks.
    async fn apart_from_the_relay(&self, config: &Config) -> Overview {
        let (consumers, durable, webhooks, timer_problems) =
            tokio::join!(self.consumers.read(), self.durable.read(), self.targets.read(), self.timers.problems());
        // The page computes rates from the counters and `read_at`. The counters may be cached, so use their time.
        let read_at = self.durable.last().filter(|_| durable.is_ok()).map_or_else(now, |sample| sample.at);
        let mut overview = Overview { read_at, problems: timer_problems, ..Overview::default() };
        overview.add_read_only_problems(config);

        let name = &config.relay.stream.stream;
        let unread = durable.as_ref().err().map(|why| rules::unread(SystemPart::Stream, name, why));
        let durable = durable.ok();
        let opened_stream = durable.as_ref().map(|stream| Arc::clone(&stream.times));
        let last = durable.as_ref().map(|stream| stream.last_sequence);
        let backlog = last.map(|last| format!("sequence {last}"));
        overview.add(
            SystemPart::Stream,
            name,
            Vec::from_iter(unread),
            Figures { count: last, backlog, lag_seconds: None },
        );

        let AllConsumers { consumers, unread } = consumers;
        overview.problems.extend(unread.iter().map(|why| rules::unread(SystemPart::Consumer, "", why)));
        for consumer in &consumers {
            overview.add_consumer(consumer);
        }
        overview.consumers = consumers;

        let unread = durable.as_ref().and_then(|stream| stream.unread.as_ref());
        overview.problems.extend(unread.map(|why| rules::unread(SystemPart::DurableConsumer, "", why)));
        for consumer in durable.map(|stream| stream.consumers).unwrap_or_default() {
            let problems = Vec::from_iter(of_durable(&consumer, last.unwrap_or_default()));
            let backlog = rules::waiting(consumer.waiting);
            let figures = Figures { count: Some(consumer.position), backlog, lag_seconds: Some(consumer.lag_seconds) };
            overview.add(SystemPart::DurableConsumer, &consumer.name, problems, figures);
            overview.durable_consumers.push(consumer);
        }

        match webhooks {
            Ok(Some(webhooks)) => {
                let unread_since = match opened_stream {
                    Some(stream) => webhooks.unread_since(&stream, &config.relay.stream.subject_space).await,
                    None => None,
                };
                overview.add_webhooks(config, webhooks, unread_since);
            }
            Ok(None) => {}
            Err(why) => overview.problems.push(rules::unread(SystemPart::Webhooks, "", &why)),
        }
        overview.problems.sort_by_key(|problem| problem.condition);
        overview
    }
}

impl Overview {
    /// Adds a stage with its problems.
    fn add(&mut self, part: SystemPart, name: &str, problems: Vec<Problem>, figures: Figures) {
        self.stages.push(Stage { figures, ..Stage::of(part, name, &problems) });
        self.problems.extend(problems);
    }

    /// Adds a problem for each database that is read-only. Only a connection shows that, so call this after the reads.
    fn add_read_only_problems(&mut self, config: &Config) {
        let databases = [&config.relay.source.connect].into_iter().chain(&config.dispatch.options.databases);
        let mut read_only: Vec<_> = databases.filter_map(ConnectOptions::read_only_server).collect();
        read_only.dedup_by(|one, other| one.message == other.message);
        for Fault { message, advice: hint, .. } in read_only {
            let problem = Problem::new(SystemPart::Outbox, "", Condition::Attention, "read-only", message);
            self.problems.push(Problem { hint, ..problem });
        }
    }

    fn add_consumer(&mut self, consumer: &ConsumerState) {
        let backlog = rules::backlog(consumer);
        let figures = Figures { count: Some(consumer.position), backlog, lag_seconds: consumer.lag_seconds };
        self.add(SystemPart::Consumer, &consumer.name, of_consumer(consumer), figures);
        // Do not show a partly read consumer as healthy. The reason is in the problem of its database.
        if consumer.is_partly_read
            && let Some(stage) = self.stages.last_mut()
            && stage.condition == Condition::Good
        {
            (stage.condition, stage.state) = (Condition::Unknown, "not seen");
        }
    }

    /// Adds the stage of the webhooks. `unread_since` is when the stream stored the deliverer's first unread event.
    fn add_webhooks(&mut self, config: &Config, webhooks: Webhooks, unread_since: Option<Timestamp>) {
        // The lag is the age of the oldest event, whether it waits for a target or has not been read yet.
        let waiting_since = webhooks.totals.waiting_since.map(|time| Timestamp(time.0));
        let oldest = waiting_since.into_iter().chain(unread_since).min();
        let age_micros = oldest.map_or(0, |since| (now().0 - since.0).max(0));
        let figures = Figures {
            count: Some(webhooks.totals.delivered),
            backlog: rules::waiting(webhooks.totals.waiting),
            lag_seconds: Some(age_micros as f64 / 1e6),
        };
        self.add(SystemPart::Webhooks, "", rules::of_webhooks(config, &webhooks, unread_since), figures);
        self.webhooks = Some(webhooks);
    }

    /// Adds the problem of a part that has stopped in this process. A stopped deliverer also marks the webhook stage.
    pub(crate) fn add_stopped(&mut self, problem: Problem) {
        if problem.part == SystemPart::Webhooks {
            for stage in self.stages.iter_mut().filter(|stage| stage.part == SystemPart::Webhooks) {
                (stage.condition, stage.state) = (problem.condition, problem.state);
            }
        }
        self.problems.insert(0, problem);
    }
}

impl Stage {
    /// Creates a stage whose condition is that of its most severe problem.
    fn of(part: SystemPart, name: &str, problems: &[Problem]) -> Self {
        let worst = problems.iter().min_by_key(|problem| problem.condition);
        let (condition, state) = worst.map_or((Condition::Good, "working"), |worst| (worst.condition, worst.state));
        Self { part, name: name.to_owned(), condition, state, figures: Figures::default() }
    }
}
