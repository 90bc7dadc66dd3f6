//! A dispatcher that has released its consumer, and tells the next owner through the database how its long jobs go on.

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use waljet_engine::keeper::{Job, Keeper, Reply};
use waljet_engine::{ready, ticks};
use waljet_fault::Fault;

use super::post::{Mail, Post};
use super::remote::BEAT;
use super::rules::RunningJobs;

/// Reports until all jobs have ended.
pub(super) async fn report_jobs(mut jobs: RunningJobs, mut post: Post, keeper: Keeper) -> Result<(), Fault> {
    if !jobs.is_empty() {
        tracing::info!(jobs = jobs.len(), "released the consumer; its long jobs keep running");
    }
    post.disown_tasks();
    let (mut ticks, mut last_beat, mut is_due) = (ticks(BEAT), Instant::now(), false);
    let mut writing: Option<BoxFuture<'static, Result<Reply, Fault>>> = None;
    while !jobs.is_empty() || writing.is_some() {
        if writing.is_none() && (std::mem::take(&mut is_due) || jobs.has_outcome()) {
            writing = Some(Box::pin(keeper.clone().perform(Job::ReportJobs(post.issuer.owned, jobs.take_reports()))));
        }
        tokio::select! {
            mail = post.next() => match mail {
                Some(Mail::Request { address, request, .. }) => {
                    // A worker without replies would warn that there is no dispatcher.
                    if jobs.hear(&address, &request) {
                        post.reply(&address, false, None);
                    }
                }
                // After an outage, the echoes of all its seconds arrive together.
                Some(Mail::Echo) if last_beat.elapsed() >= BEAT / 2 => {
                    if std::mem::replace(&mut last_beat, Instant::now()).elapsed() > BEAT * 3 / 2 {
                        jobs.excuse_all();
                    }
                    jobs.beat();
                }
                Some(_) => {}
                None => break,
            },
            _ = ticks.tick() => {
                post.echo();
                is_due = true;
            }
            written = ready(writing.as_mut()) => {
                written?;
                writing = None;
            }
        }
    }
    Ok(())
}
