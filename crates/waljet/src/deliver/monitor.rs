//! The targets for a status page: the deliverer's own, and the relay's.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use waljet_deliver::Targets;
use waljet_fault::Fault;

use waljet_config::Config;

/// The most targets on the page. `waljet targets` lists all.
const SHOWN: usize = 200;
/// The shortest time between two readings for the relay, and how long one is shown.
const INTERVAL: Duration = Duration::from_secs(2);
const VALID: Duration = Duration::from_secs(60);

/// Returns the member `webhooks` of a status.
pub(crate) async fn read(targets: &Targets) -> Value {
    let read = async {
        let mut value = json!(targets.overview().await?);
        value["targets"] = json!(targets.worst(SHOWN).await?);
        Ok(value)
    };
    read.await.unwrap_or_else(|fault: Fault| json!({ "targets": [], "fault": { "code": fault.code, "message": fault.summary(), "hint": fault.hint } }))
}

/// Reads the targets in a task of its own, more often while somebody asks for the relay's status. Neither events nor requests wait for it.
#[derive(Clone, Default)]
pub(crate) struct TargetMonitor {
    last: Arc<Mutex<Option<(Value, Instant)>>>,
    asked: Arc<Notify>,
    _task: Arc<JoinSet<()>>,
}

impl TargetMonitor {
    pub(crate) fn start(config: &Config) -> Self {
        let (monitor, mut task) = (Self::default(), JoinSet::new());
        if config.deliver.is_used() {
            task.spawn(monitor.clone().watch(Targets::new(&config.source.connect)));
        }
        Self { _task: Arc::new(task), ..monitor }
    }

    async fn watch(self, targets: Targets) {
        loop {
            let value = read(&targets).await;
            *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some((value, Instant::now()));
            tokio::time::sleep(INTERVAL).await;
            let _ = tokio::time::timeout(VALID / 2, self.asked.notified()).await;
        }
    }

    pub(crate) fn add_to(&self, status: &mut Value) {
        self.asked.notify_one();
        if let Some((value, _)) =
            self.last.lock().unwrap_or_else(PoisonError::into_inner).as_ref().filter(|(_, at)| at.elapsed() < VALID)
        {
            status["webhooks"] = value.clone();
        }
    }
}
