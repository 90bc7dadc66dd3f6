//! Services that write events. Each locks an aggregate before it commits its events, and does everything else at
//! random.

use std::sync::MutexGuard;
use std::time::Duration;

use fastrand::Rng;
use tokio::time::{Instant, sleep};

use super::server::{PostgresModel, SharedServer};

const KEYS: u8 = 5;

/// Sleeps for a short time, and now and then for a long one.
pub(crate) async fn nap(random: &mut Rng, millis: u64) {
    let max_millis = if random.u8(..) < 8 { millis * 20 } else { millis };
    sleep(Duration::from_millis(random.u64(0..=max_millis))).await;
}

/// When a service takes the lock. A catch-up keeps the order only if that is before the inserts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Locking {
    First,
    AnyTime,
}

pub(crate) async fn write(server: SharedServer, locking: Locking, until: Instant, mut random: Rng) {
    while Instant::now() < until {
        nap(&mut random, 1_500).await;
        transaction(&server, locking, &mut random).await;
    }
}

/// Returns `None` if a crash ends it.
async fn transaction(shared: &SharedServer, locking: Locking, random: &mut Rng) -> Option<()> {
    let life = shared.lock().unwrap().life;
    let server = || -> Option<MutexGuard<'_, PostgresModel>> {
        Some(shared.lock().unwrap()).filter(|server| server.life == life)
    };
    // It writes something else first, so its id says nothing about its place at the lock.
    let xid = server()?.begin();
    nap(random, 400).await;
    let (first, mut rows) = (random.u8(..KEYS), Vec::new());
    for key in first..KEYS.min(first + random.u8(1..3)) {
        let lock = || async move {
            while !server()?.try_lock(key, xid) {
                sleep(Duration::from_millis(40)).await;
            }
            Some(())
        };
        if locking == Locking::First || random.bool() {
            lock().await?;
        }
        for _ in 0..if random.u8(..) < 10 { 15 } else { random.u8(1..3) } {
            let row = server()?.insert(key, xid);
            let savepoint = if random.u8(..) < 60 { Some(server()?.savepoint()) } else { None };
            match savepoint.filter(|_| random.bool()) {
                Some(rolled_back) => server()?.end(rolled_back, Vec::new()),
                None => rows.push(row),
            }
        }
        nap(random, 150).await;
        lock().await?;
    }
    if random.u8(..) < 25 {
        rows.clear();
    }
    let is_prepared = random.u8(..) < 40;
    if is_prepared {
        server()?.prepare(xid);
        nap(random, 500).await;
    }
    let mut server = if is_prepared { shared.lock().unwrap() } else { server()? };
    let is_synchronous = is_prepared || !rows.is_empty() && random.bool();
    server.end(xid, rows);
    if is_synchronous {
        server.flush();
    }
    Some(())
}

pub(crate) async fn crash(server: SharedServer, until: Instant, mut random: Rng) {
    while Instant::now() < until {
        sleep(Duration::from_millis(random.u64(0..8_000))).await;
        // A rollback is not flushed, so its id is free again after the crash.
        for _ in 0..random.u8(..20) {
            let mut server = server.lock().unwrap();
            let xid = server.begin();
            server.end(xid, Vec::new());
        }
        nap(&mut random, 300).await;
        server.lock().unwrap().crash();
    }
}
