//! A service with a schema for each tenant. It keeps track of the events that the stream must have.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use async_nats::Message;
use fastrand::Rng;
use tokio_postgres::Client;
use waljet_integration::routine::polling_setup_sql;
use waljet_integration::{nap, pause};
use waljet_testbed::{Rig, connect};

use crate::outbox::header;

/// The largest number of tenants that exist at the same time.
const MAX_TENANTS: usize = 1000;

/// The tenant that is never dropped. It is not the first one, which has to be dropped like any other.
const PERMANENT: usize = 1;

/// Each tenant has the same aggregate ids.
const AGGREGATES: u32 = 3;

/// The ids are numbers that begin at 1 in each tenant's table.
const TEMPLATE: &str = concat!(
    include_str!("../../../../migrations/0001_outbox.up.sql"),
    "ALTER TABLE outbox DROP id, ADD id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY;
     ALTER TABLE outbox RENAME TO template"
);

/// What the service does in a burst of work. Each variant includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    Writes,
    /// Migrations that do everything for a new tenant.
    Migrations,
    /// Tenants are dropped, and new ones have to wait for `waljet init`.
    Everything,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Flowing,
    /// The migration has only created the table.
    Waiting,
    Dropped,
}

/// A tenant's events are numbered from 0 in the order of their commits.
#[derive(Debug)]
struct Tenant {
    state: State,
    committed: u32,
    /// The events that the stream must get.
    due: Range<u32>,
    /// The end of `due` when the stream was last found complete.
    settled: u32,
    /// Whether the stream had any of its events then.
    is_stored: bool,
}

/// The events in a stream, as the tenant's number and the event's, in the order of the stream.
pub(super) struct Stored(Vec<(usize, u32)>);

impl Stored {
    pub(super) fn of(messages: &[Message]) -> Result<Self> {
        let event = |message: &Message| {
            let payload = String::from_utf8_lossy(&message.payload);
            serde_json::from_str(&payload).with_context(|| format!("{payload:?} is no committed event"))
        };
        Ok(Self(messages.iter().map(event).collect::<Result<_>>()?))
    }
}

pub(super) struct Service {
    client: Client,
    random: Rng,
    polls: bool,
    /// All tenants that have ever existed, by their number.
    tenants: Vec<Tenant>,
}

fn schema(tenant: usize) -> String {
    format!("tenant_{tenant}")
}

fn create_sql(schema: &str) -> String {
    format!("CREATE SCHEMA {schema}; CREATE TABLE {schema}.outbox (LIKE template INCLUDING ALL)")
}

fn insert_sql(tenant: usize, events: &Range<u32>) -> String {
    format!(
        "INSERT INTO {}.outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', n % {AGGREGATES}, 'changed', jsonb_build_array({tenant}, n)
         FROM generate_series({}, {} - 1) n ORDER BY n",
        schema(tenant),
        events.start,
        events.end
    )
}

impl Service {
    /// Creates the tenants that exist before waljet is installed. Their tables are empty, so `init` has no question.
    pub(super) async fn start(rig: &Rig, random: Rng) -> Result<Self> {
        let client = connect(&rig.postgres.url()).await?;
        let mut service = Self { client, random, polls: rig.polls(), tenants: Vec::new() };
        service.sql(TEMPLATE).await?;
        for _ in 0..=PERMANENT {
            let tenant = service.add(State::Flowing);
            service.sql(&create_sql(&schema(tenant))).await?;
        }
        Ok(service)
    }

    async fn sql(&self, sql: &str) -> Result<()> {
        self.client.batch_execute(sql).await.with_context(|| sql.to_owned())
    }

    fn add(&mut self, state: State) -> usize {
        self.tenants.push(Tenant { state, committed: 0, due: 0..0, settled: 0, is_stored: false });
        self.tenants.len() - 1
    }

    fn existing(&self) -> Vec<usize> {
        (0..self.tenants.len()).filter(|tenant| self.tenants[*tenant].state != State::Dropped).collect()
    }

    fn has_room(&self) -> bool {
        self.existing().len() < MAX_TENANTS
    }

    /// Returns the names of the tables in a state.
    pub(super) fn tables(&self, state: State) -> Vec<String> {
        let found = self.tenants.iter().enumerate().filter(|(_, tenant)| tenant.state == state);
        found.map(|(number, _)| format!("{}.outbox", schema(number))).collect()
    }

    /// Runs a fixed number of transactions, which takes a few tenths of a second.
    pub(super) async fn work(&mut self, work: Work) -> Result<()> {
        for _ in 0..20 {
            let tenant = self.random.choice(self.existing()).unwrap_or(PERMANENT);
            match self.random.u8(0..100) {
                0..7 if work >= Work::Migrations && self.has_room() => self.migrate(true).await?,
                7..10 if work == Work::Everything && self.has_room() => self.create_table_only().await?,
                10..17 if work == Work::Everything => self.drop_tenant().await?,
                17..22 => {
                    let events = self.tenants[tenant].committed;
                    self.sql(&format!("BEGIN; {}; ROLLBACK", insert_sql(tenant, &(events..events + 2)))).await?;
                }
                _ => self.write(tenant).await?,
            }
            nap(self.random.u64(0..25)).await;
        }
        Ok(())
    }

    /// Returns the statement that writes a tenant's next events, and counts them as committed.
    fn next_events(&mut self, number: usize) -> String {
        let count = if self.random.u8(0..40) == 0 { 100 } else { self.random.u32(1..=5) };
        let tenant = &mut self.tenants[number];
        let events = tenant.committed..tenant.committed + count;
        tenant.committed = events.end;
        if tenant.state == State::Flowing {
            tenant.due.end = events.end;
        }
        insert_sql(number, &events)
    }

    async fn write(&mut self, tenant: usize) -> Result<()> {
        let sql = self.next_events(tenant);
        self.sql(&sql).await
    }

    /// Commits events that follow everything so far, and returns their schema.
    pub(super) async fn write_marker(&mut self) -> Result<String> {
        self.write(PERMANENT).await.map(|()| schema(PERMANENT))
    }

    /// Adds a tenant that needs no `waljet init`. Its first rows can precede the rest of the setup, in the same
    /// transaction or in an earlier one.
    async fn migrate(&mut self, may_be_slow: bool) -> Result<()> {
        let tenant = self.add(State::Flowing);
        let schema = schema(tenant);
        let mut grant = format!("GRANT USAGE ON SCHEMA {schema} TO relay; GRANT SELECT ON {schema}.outbox TO relay");
        let prepare = if self.polls {
            grant.push_str(&format!("; GRANT SELECT ON {schema}.outbox_seq_seq TO relay"));
            polling_setup_sql(&schema)
        } else {
            format!("ALTER PUBLICATION waljet ADD TABLE {schema}.outbox")
        };
        let mut statements = vec![create_sql(&schema), prepare, grant, self.next_events(tenant)];
        self.random.shuffle(&mut statements[1..]);
        if self.random.bool() {
            statements.insert(0, "BEGIN".to_owned());
            statements.push("COMMIT".to_owned());
        }
        // The relay may search for tables in the middle of a slow migration.
        let is_slow = may_be_slow && self.random.u8(0..4) == 0;
        for statement in statements {
            if is_slow {
                pause(&mut self.random, 400).await;
            }
            self.sql(&statement).await?;
        }
        Ok(())
    }

    /// Adds a tenant whose events wait for `waljet init`.
    pub(super) async fn create_table_only(&mut self) -> Result<()> {
        if !self.has_room() {
            self.drop_tenant().await?;
        }
        let tenant = self.add(State::Waiting);
        self.sql(&create_sql(&schema(tenant))).await?;
        self.write(tenant).await
    }

    /// Adds tenants in both ways until there are this many.
    pub(super) async fn grow_to(&mut self, tenants: usize) -> Result<()> {
        for _ in self.existing().len()..tenants {
            if self.random.bool() { self.migrate(false).await? } else { self.create_table_only().await? }
        }
        Ok(())
    }

    /// Drops a tenant right after its last events.
    pub(super) async fn drop_tenant(&mut self) -> Result<()> {
        let mut others = self.existing();
        others.retain(|tenant| *tenant != PERMANENT);
        let Some(number) = self.random.choice(others) else { return Ok(()) };
        self.write(number).await?;
        self.sql(&format!("DROP SCHEMA {} CASCADE", schema(number))).await?;
        let tenant = &mut self.tenants[number];
        tenant.state = State::Dropped;
        // Only a slot still has the unread rows, and only if the relay had begun to read the table.
        if self.polls || tenant.settled == 0 {
            tenant.due.end = tenant.settled;
        }
        Ok(())
    }

    /// Notes that `waljet init` has set up the tables that waited.
    pub(super) fn note_init(&mut self) {
        for tenant in self.tenants.iter_mut().filter(|tenant| tenant.state == State::Waiting) {
            (tenant.state, tenant.due.end) = (State::Flowing, tenant.committed);
        }
    }

    /// Returns how many events each tenant has committed.
    pub(super) fn committed(&self) -> Vec<u32> {
        self.tenants.iter().map(|tenant| tenant.committed).collect()
    }

    /// Gives up the events of dropped tenants that only the slot had.
    pub(super) fn note_lost_slot(&mut self) {
        for tenant in self.tenants.iter_mut().filter(|tenant| tenant.state == State::Dropped) {
            tenant.due.end = tenant.settled;
        }
    }

    /// Gives up the events of dropped tenants that the relay may have published before it ended, when the tenants had
    /// `committed` this many. Returns whether some of them are known to have been in the stream.
    pub(super) fn note_lost_stream(&mut self, committed: &[u32]) -> bool {
        let mut loses_events = false;
        for (tenant, committed) in self.tenants.iter_mut().zip(committed) {
            if tenant.state == State::Dropped {
                tenant.due.start = *committed;
                loses_events |= tenant.is_stored;
            }
        }
        loses_events
    }

    /// Fails if the stream lacks an event that it must get.
    pub(super) fn check_complete(&self, stored: &Stored) -> Result<()> {
        let stored: HashSet<&(usize, u32)> = stored.0.iter().collect();
        let lacks = |(number, tenant): (usize, &Tenant)| {
            let missing: Vec<u32> = tenant.due.clone().filter(|event| !stored.contains(&(number, *event))).collect();
            let (first, count) = (missing.first()?, missing.len());
            Some(format!("{} lacks {count} events, the first of which is {first}: {tenant:?}", schema(number)))
        };
        let lacking: Vec<String> = self.tenants.iter().enumerate().filter_map(lacks).take(10).collect();
        ensure!(lacking.is_empty(), "{}", lacking.join("\n"));
        Ok(())
    }

    /// Checks that the stream has all due events, and that each of its events is committed, is stored once, has an id of
    /// its own, and follows the earlier ones of its aggregate.
    pub(super) fn check(&mut self, messages: &[Message]) -> Result<()> {
        let stored = Stored::of(messages)?;
        self.check_complete(&stored)?;
        for tenant in &mut self.tenants {
            (tenant.settled, tenant.is_stored) = (tenant.due.end, false);
        }
        let (mut latest, mut ids) = (HashMap::new(), HashSet::new());
        for (message, (number, event)) in messages.iter().zip(stored.0) {
            let (schema, tenant) = (schema(number), &mut self.tenants[number]);
            ensure!(event < tenant.committed, "event {event} of {schema} was never committed");
            let previous = latest.insert((number, event % AGGREGATES), event);
            ensure!(previous < Some(event), "event {event} of {schema} follows {previous:?}: {tenant:?}");
            // The duplicate window is too short for the broker to notice most collisions.
            let id = header(message, "Nats-Msg-Id");
            ensure!(ids.insert(id), "event {event} of {schema} has the id of another event: {id:?}");
            tenant.is_stored = true;
        }
        Ok(())
    }
}
