//! The last phase of `waljet repair`: lets consumers and webhooks continue, whether or not their processes run.
//!
//! Each of these readers stops at a gap (the stream may have lost events that it has not read). This file finds the
//! gaps, reports them, and accepts those that the flags allow. It waits for a pending refill, in which the relay
//! stores lost events again, because that may close the gaps.

use waljet_config::Config;
use waljet_deliver::{OnGap, WebhookRepair};
use waljet_fault::Remedy::{AcceptGap, CatchUp};
use waljet_fault::hint::command;
use waljet_fault::{Action, Code, Fault, hint, shell_operand};
use waljet_job::Job;
use waljet_pipeline::dead_letter::{DeadLetterRecord, DeadLetterState, Scope};
use waljet_postgres::ConnectOptions;
use waljet_relay::dead_letters::RelayDeadLetters;

use super::{Repair, RepairRequest, RepairStep, StepKind};
use crate::consumers::causes::WENT_BACK;
use crate::consumers::reader::{ConsumerReader, connect};
use crate::consumers::{Consumers, database_name, gaps_at_start};
use crate::problem::explain_read_failure;
use crate::streams::Streams;
use crate::{served, webhooks};

/// Adds the gaps of consumers and webhooks to the repair, and lets them continue as far as the request allows.
pub fn repair_readers<'a>(config: &'a Config, request: RepairRequest, repair: &'a mut Repair) -> Job<'a, (), Fault> {
    Box::pin(async move {
        if repair.awaits_refill {
            repair.unchecked.push("consumers and webhooks, until the stream has its events again".into());
            return Ok(());
        }
        if !config.relay.has_own_broker {
            Box::pin(repair.verify_durable_consumers(&config.relay)).await;
        }
        // Ignore a store that cannot be read, because the diagnosis has reported that.
        let dead_letters = RelayDeadLetters::new(&config.relay);
        // A discarded dead letter stays open until a relay has seen the decision, but it holds back nothing.
        let count = |record: DeadLetterRecord| {
            repair.dead_letters += u64::from(record.letter.state != DeadLetterState::Discarded);
        };
        Box::pin(dead_letters.list(&Scope::Open, count)).await.ok();
        repair.unchecked.extend(served::unseen_consumers(config).as_ref().map(explain_read_failure));
        for database in &Consumers::new(config, None).databases {
            Box::pin(repair.continue_consumers(config, database, request)).await?;
        }
        if !config.servers.is_store_elsewhere {
            Box::pin(repair.continue_webhooks(config, request)).await?;
        } else if config.deliver.is_used() {
            repair
                .unchecked
                .push("webhooks: run this on the machine and in the directory of a running waljet serve".into());
        }
        Ok(())
    })
}

impl Repair {
    /// Reports the gaps of one database's consumers, and accepts them if the request allows it or nothing is lost.
    async fn continue_consumers(
        &mut self,
        config: &Config,
        database: &ConnectOptions,
        request: RepairRequest,
    ) -> Result<(), Fault> {
        let streams = Streams::new(config);
        let (consumers, read_fault) = ConsumerReader::new(database, streams.clone()).read().await;
        if let Some(fault) = read_fault {
            self.record_unchecked(&format!("consumers of {}", database_name(database)), fault);
        }
        for consumer in consumers {
            let Some(code) = consumer.gap else { continue };
            let name = &consumer.name;
            let what =
                format!("consumer {name:?} of {} stops at a gap: it may miss or repeat events", consumer.database);
            let fault = Fault::new(Code::gap(code), what);
            // A consumer without workers runs inside its own service, so the gap has to be accepted there.
            if consumer.of_workers.is_none() {
                self.found.push(fault.hint("start its service, whose error says how to continue"));
                continue;
            }
            let tables = connect(database).await?;
            let gaps = gaps_at_start::undecided(&tables, &streams, name).await?;
            if gaps.is_empty() {
                continue;
            }
            // If the repair has republished all lost events, the only risk is that some arrive twice. A consumer with
            // the inbox option records the ids that it has processed, and skips duplicates. So it may continue without
            // `--accept-gap`.
            let is_restored = self.uses_new_sequences && !self.losses.loses_events && code == WENT_BACK;
            if let [gap] = &gaps[..]
                && is_restored
                && request.effect.is_confirmed()
                && tables.uses_inbox(name).await.unwrap_or(false)
            {
                tables.accept_gap(name, gap, &[]).await?;
                let what = format!("let consumer {name:?} continue; its inbox skips the events that it has processed");
                self.steps.push(RepairStep { kind: StepKind::ContinueConsumer, what, done: true });
                continue;
            }
            let advice = command(format!("consumers accept-gap {}", shell_operand(name)));
            let hint = hint!(
                "while its dispatcher runs, this shows how to get the missing events: {}; to continue without them: \
                 {}",
                advice,
                AcceptGap
            );
            self.found.push(fault.hint(hint).asking_for(AcceptGap));
            self.losses
                .push_certain(hint!("the events that consumer {name:?} has not read, and that the stream lacks"));
            let done = request.effect.is_confirmed() && request.allows(AcceptGap);
            if done {
                for gap in &gaps {
                    gaps_at_start::accept_gap(&tables, name, gap).await?;
                }
            }
            let what = format!("let consumer {name:?} continue after its gap");
            self.steps.push(RepairStep { kind: StepKind::ContinueConsumer, what, done });
        }
        Ok(())
    }

    /// Reports the gaps of the webhook deliverer, and lets it continue if the request allows all their remedies.
    async fn continue_webhooks(&mut self, config: &Config, request: RepairRequest) -> Result<(), Fault> {
        let webhooks = WebhookRepair {
            database: &config.relay.source.connect,
            source: webhooks::source(config).await?,
            replays: &config.deliver.options.replays,
            is_configured: config.deliver.is_used(),
        };
        let gaps = webhooks.gaps().await.map_err(|fault| self.record_unchecked("webhooks", fault)).unwrap_or_default();
        if gaps.is_empty() {
            return Ok(());
        }
        let done = request.effect.is_confirmed() && gaps.iter().all(|gap| request.allows(gap.remedy));
        self.losses.loses_events |= gaps.iter().any(|gap| gap.remedy != CatchUp);
        self.found.extend(gaps);
        if done {
            webhooks.continue_after_gaps(if request.accepts_gap { OnGap::Accept } else { OnGap::Stop }).await?;
        }
        let what = "let the webhooks continue; targets may get events again, with the same ids".to_owned();
        self.steps.push(RepairStep { kind: StepKind::ContinueWebhooks, what, done });
        Ok(())
    }

    /// Records readers that could not be checked. A missing privilege is acceptable, but an unreachable server may hide
    /// a gap, so it counts as a fault.
    fn record_unchecked(&mut self, readers: &str, fault: Fault) {
        self.unchecked.push(hint!("{readers}: {}", explain_read_failure(&fault)));
        self.found.extend((fault.action == Action::Retry).then_some(fault));
    }
}
