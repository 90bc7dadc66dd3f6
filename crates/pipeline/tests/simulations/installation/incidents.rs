//! The incidents that are injected into the servers while no process runs.

use fastrand::Rng;
use waljet_pipeline::testing::MemoryJournal;

use super::Installation;
use super::consumer::ConsumerModel;
use crate::polling::client::Own;
use crate::polling::server::PostgresModel;

/// The database at one moment.
pub(super) struct Backup {
    server: PostgresModel,
    own: Own,
    journal: MemoryJournal,
    consumer: ConsumerModel,
    expired_to: u64,
}

impl Installation {
    pub(super) fn back_up(&self) -> Backup {
        Backup {
            server: self.world.server.lock().unwrap().clone(),
            own: self.world.own.lock().unwrap().clone(),
            journal: self.journal.backup(),
            consumer: self.consumer.borrow().clone(),
            expired_to: self.expired_to.get(),
        }
    }

    pub(super) fn suffer(&self, backups: &mut Vec<Backup>, random: &mut Rng) {
        // Messages that were on their way arrive, or never do.
        self.world.broker.go_back(0, 0);
        if self.has_own_broker {
            if random.bool() {
                let index = if random.bool() { backups.len() - 1 } else { random.usize(..backups.len()) };
                self.restore(backups.remove(index));
            }
            self.world.broker.recreate_for_refill();
        } else {
            self.lose_messages(random);
        }
        let mut server = self.world.server.lock().unwrap();
        server.end_sessions();
        let (what, has_slot) = match random.u8(..7) {
            0 | 1 => ("a restart", true),
            2 => ("a lost slot", false),
            3 => {
                server.promote();
                ("a promotion", random.bool())
            }
            4 => {
                server.upgrade(random.u64(1..));
                ("pg_upgrade", false)
            }
            _ => {
                server.load_as_dump(random.u64(1..), random.u64(3..1_000));
                ("a dump", false)
            }
        };
        server.slot.take_if(|_| !has_slot);
        self.note(format!("{what}, with {} rows, and the floor at {}", server.committed.len(), self.journal.floor()));
    }

    fn restore(&self, backup: Backup) {
        self.note(format!("back to {} rows", backup.server.committed.len()));
        let mut server = self.world.server.lock().unwrap();
        let clock = server.clock;
        *server = backup.server;
        server.clock = clock;
        *self.world.own.lock().unwrap() = backup.own;
        self.journal.restore(&backup.journal);
        self.consumer.replace(backup.consumer);
        self.expired_to.set(backup.expired_to);
    }

    fn lose_messages(&self, random: &mut Rng) {
        let broker = &self.world.broker;
        let last = broker.mark().last_sequence;
        let first = random.u64(self.journal.floor().min(last + 1)..=last + 1);
        match random.u8(..5) {
            0 => {
                self.note("the stream is lost".to_owned());
                broker.recreate_for_refill();
            }
            1 => {
                self.note(format!("the stream loses its end, {first}..={last}"));
                broker.go_back((last + 1 - first) as usize, 0);
            }
            2 if first <= last => {
                let hole = first..=random.u64(first..=last);
                self.note(format!("the stream loses {hole:?} of {last}"));
                broker.remove(hole);
            }
            _ => {}
        }
    }
}
