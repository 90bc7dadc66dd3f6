//! A worker that follows `docs/contributing/worker-protocol.md`, but only does what the test tells it.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result};
use async_nats::Subscriber;
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_postgres::Client;
use waljet_integration::LIMIT;
use waljet_testbed::connect;

use super::shop::{EFFECT, Shop, url};

pub(super) struct Puppet {
    nats: async_nats::Client,
    /// The statement that declares its consumer.
    declaration: String,
    subject: String,
    inbox: String,
    replies: Subscriber,
    pub(super) database: Client,
    pub(super) concurrency: u32,
    handler: Value,
    queue: VecDeque<Task>,
    working: Vec<Value>,
}

/// A task, with the numbers that the payloads of its events have.
pub(super) struct Task {
    pub(super) json: Value,
    pub(super) numbers: Vec<i32>,
}

impl Puppet {
    /// Declares a consumer with the types of a handler.
    pub(super) async fn new(shop: &Shop, consumer: &str, handler: Value) -> Result<Self> {
        Self::at(&shop.rig.nats.url(), shop, consumer, None, handler).await
    }

    pub(super) async fn of_stream(shop: &Shop, consumer: &str, stream: &str, handler: Value) -> Result<Self> {
        Self::at(&shop.rig.nats.url(), shop, consumer, Some(stream), handler).await
    }

    /// The same at the NATS server with this URL.
    pub(super) async fn at(
        nats: &str,
        shop: &Shop,
        consumer: &str,
        stream: Option<&str>,
        handler: Value,
    ) -> Result<Self> {
        Self::on(async_nats::connect(nats).await?, shop, consumer, stream, handler).await
    }

    /// The same on this connection.
    pub(super) async fn on(
        nats: async_nats::Client,
        shop: &Shop,
        consumer: &str,
        stream: Option<&str>,
        handler: Value,
    ) -> Result<Self> {
        let database = connect(&url(&shop.rig, "billing")).await?;
        let types: Vec<String> = serde_json::from_value(handler["types"].clone())?;
        let stream = stream.map(|stream| format!(", 15, '{stream}'")).unwrap_or_default();
        let declaration =
            format!("SELECT waljet.add_consumer('{consumer}', '{{{}}}', 'first'{stream})", types.join(","));
        let subject = database.query_one(&declaration, &[]).await?.get(0);
        let inbox = nats.new_inbox();
        let (replies, queue, working) = (nats.subscribe(inbox.clone()).await?, VecDeque::new(), Vec::new());
        Ok(Self { nats, declaration, subject, inbox, replies, database, concurrency: 1, handler, queue, working })
    }

    /// Declares the consumer again, as a worker does when a reply asks for it, and uses the subject that it gets.
    pub(super) async fn declare_again(&mut self) -> Result<()> {
        self.subject = self.database.query_one(&self.declaration, &[]).await?.get(0);
        Ok(())
    }

    pub(super) async fn request(&self, answers: &[Value]) -> Result<()> {
        let Self { concurrency, handler, working, .. } = self;
        let request =
            json!({ "concurrency": concurrency, "handlers": [handler], "working": working, "answers": answers });
        self.nats.publish_with_reply(self.subject.clone(), self.inbox.clone(), request.to_string().into()).await?;
        Ok(self.nats.flush().await?)
    }

    /// Sends requests until a reply comes, and returns its first line.
    pub(super) async fn reply(&mut self) -> Result<Value> {
        let message = loop {
            match timeout(Duration::from_millis(300), self.replies.next()).await {
                Ok(Some(message)) if !message.payload.is_empty() => break message,
                Ok(_) => {}
                Err(_) => self.request(&[]).await?,
            }
        };
        let (line, mut payloads) = str::from_utf8(&message.payload)?.split_once('\n').context("a line")?;
        let reply: Value = serde_json::from_str(line)?;
        for task in reply["tasks"].as_array().context("tasks")? {
            let mut numbers = Vec::new();
            for event in task["events"].as_array().context("events")? {
                let payload;
                (payload, payloads) = payloads.split_at(event["size"].as_u64().context("a size")? as usize);
                // A large payload is a list that begins with the number.
                numbers.push(payload.trim_start_matches('[').split(',').next().unwrap_or_default().parse()?);
            }
            self.working.push(task["id"].clone());
            self.queue.push_back(Task { json: task.clone(), numbers });
        }
        Ok(reply)
    }

    pub(super) async fn task(&mut self) -> Result<Task> {
        let next = async {
            while self.queue.is_empty() {
                self.reply().await?;
            }
            self.queue.pop_front().context("a task")
        };
        timeout(LIMIT, next).await.context("no task came")?
    }

    pub(super) fn has_tasks(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Sends requests while something else is awaited.
    pub(super) async fn asking<T>(&mut self, until: impl Future<Output = Result<T>>) -> Result<T> {
        let ask = async {
            loop {
                self.reply().await?;
            }
        };
        tokio::select! {
            ended = until => ended,
            failed = ask => failed,
        }
    }

    /// Declares again and again while something else is awaited, as a worker does whom no dispatcher answers.
    pub(super) async fn declaring<T>(&self, until: impl Future<Output = Result<T>>) -> Result<T> {
        let declare = async {
            loop {
                self.database.execute(&self.declaration, &[]).await?;
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        };
        tokio::select! {
            ended = until => ended,
            failed = declare => failed,
        }
    }

    /// Opens a transaction, claims, and has the effects.
    pub(super) async fn begin(&self, task: &Task) -> Result<(), tokio_postgres::Error> {
        let ticket = task.json["ticket"].as_str().unwrap();
        self.database.batch_execute(&format!("BEGIN; SELECT waljet.claim('{ticket}', guard => true)")).await?;
        for (index, number) in task.numbers.iter().enumerate() {
            self.database.execute(EFFECT, &[&task.json["events"][index]["aggregate_id"].as_str(), number]).await?;
        }
        Ok(())
    }

    pub(super) async fn commit(&mut self, task: &Task) -> Result<()> {
        self.database.batch_execute("CLOSE waljet_guard; COMMIT").await?;
        self.answer(task, "done").await
    }

    pub(super) async fn answer(&mut self, task: &Task, outcome: &str) -> Result<()> {
        self.answer_with(task, json!({ "outcome": outcome })).await
    }

    /// Sends an answer with any members.
    pub(super) async fn answer_with(&mut self, task: &Task, mut answer: Value) -> Result<()> {
        self.working.retain(|id| *id != task.json["id"]);
        answer["task"] = task.json["id"].clone();
        self.request(&[answer]).await
    }

    /// Processes the next task.
    pub(super) async fn work(&mut self) -> Result<Task> {
        let task = self.task().await?;
        self.begin(&task).await?;
        self.commit(&task).await.map(|()| task)
    }

    pub(super) async fn stop(mut self) -> Result<()> {
        self.concurrency = 0;
        self.request(&[]).await
    }
}
