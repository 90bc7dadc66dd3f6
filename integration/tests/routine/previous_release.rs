//! An upgrade from the previous release, and a rollback to it, in each state of a table.

mod long {
    use std::path::{Path, PathBuf};
    use std::process::{Command, Stdio};

    use anyhow::{Context, Result, ensure};
    use waljet_integration::routine::{Site, Variant};
    use waljet_integration::{LIMIT, options, seed};
    use waljet_testbed::{Pair, wait_for};

    use crate::routine::copies::kill_during_a_copy;
    use crate::routine::{POLLING, SLOT};

    #[derive(Clone, Copy, Debug)]
    enum State {
        NeedsAccess,
        NeedsDecision,
        /// The copy waits for a writer, and the table's later rows are withheld.
        HasOpenWriter,
        /// The relay was killed when some of the first rows were in the stream.
        PartlyCopied,
        Streaming,
        Dropped,
    }

    const STATES: [State; 6] = [
        State::NeedsAccess,
        State::NeedsDecision,
        State::HasOpenWriter,
        State::PartlyCopied,
        State::Streaming,
        State::Dropped,
    ];

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Direction {
        Upgrade,
        Rollback,
    }

    fn previous_program() -> Result<PathBuf> {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/previous-release");
        let output = Command::new(script).stderr(Stdio::inherit()).output()?;
        ensure!(output.status.success(), "{script} has ended with {}", output.status);
        Ok(String::from_utf8(output.stdout)?.trim_end().into())
    }

    /// Starts the other release's relay. An upgrade begins with `init`, and a rollback keeps the schema.
    async fn switch(site: &mut Site, direction: Direction, previous: &Path, flags: &[&str]) -> Result<()> {
        site.use_program((direction == Direction::Rollback).then_some(previous));
        if direction == Direction::Upgrade {
            site.init(flags).await?;
        }
        site.start_relay()
    }

    /// Brings a new table into a state, changes the release, and ends that state with the other release.
    async fn switch_in(site: &mut Site, state: State, direction: Direction, previous: &Path) -> Result<()> {
        let table = match state {
            State::NeedsAccess | State::NeedsDecision => {
                let (table, answer): (_, &[&str]) = match state {
                    State::NeedsAccess => (site.create_tenant_only().await?, &[]),
                    _ => (site.restore_tenant().await?, &["--skip-existing"]),
                };
                site.load_flows().await?;
                site.stop_relay().await?;
                switch(site, direction, previous, answer).await?;
                if direction == Direction::Rollback {
                    site.load_flows().await?;
                    site.expect_exit(&["status"], 3).await?;
                    site.init(answer).await?;
                }
                table
            }
            State::HasOpenWriter => {
                let (table, writer) = site.add_tenant_with_writer().await?;
                if direction == Direction::Rollback {
                    site.until_waiting_for_writers(&table).await?;
                    site.write(&table, 2).await?;
                    site.load_flows().await?;
                } else if !site.rig.polls() {
                    // The catch-up of the previous release waits for the writer.
                    wait_for("the catch-up to wait", LIMIT, async || {
                        site.log().contains("waiting for another session")
                    })
                    .await?;
                }
                site.stop_relay().await?;
                switch(site, direction, previous, &[]).await?;
                site.write(&table, 2).await?;
                site.commit(writer).await?;
                table
            }
            State::PartlyCopied => {
                let table = kill_during_a_copy(site, 1).await?;
                switch(site, direction, previous, &[]).await?;
                table
            }
            State::Streaming => {
                let table = site.migrate_tenant(20).await?;
                site.write(&table, 2).await?;
                site.settle().await?;
                site.stop_relay().await?;
                site.write(&table, 2).await?;
                switch(site, direction, previous, &[]).await?;
                table
            }
            State::Dropped => {
                let table = site.migrate_tenant(20).await?;
                site.settle().await?;
                site.drop_table(&table).await?;
                site.load_flows().await?;
                site.stop_relay().await?;
                switch(site, direction, previous, &[]).await?;
                site.migrate_tenant(2).await?
            }
        };
        site.write(&table, 2).await?;
        site.settle().await?;
        site.until_healthy().await?;

        // What the previous release has recorded after a rollback must suit the next upgrade.
        site.stop_relay().await?;
        site.write(&table, 2).await?;
        switch(site, Direction::Upgrade, previous, &[]).await?;
        site.settle().await?;
        site.until_healthy().await?;
        ensure!(site.findings.is_empty(), "{}", site.findings.join("\n"));
        site.check_no_dead_letter().await
    }

    async fn in_each_state(direction: Direction, variant: Variant) -> Result<()> {
        let (previous, seed, mut failed) = (previous_program()?, seed()?, Vec::new());
        println!("WALJET_SEED={seed}");
        for state in STATES {
            println!("{state:?}");
            let first = (direction == Direction::Upgrade).then_some(&*previous);
            let mut site = Box::pin(Site::start_with(options(&Pair::newest()?)?, variant, seed, first)).await?;
            let switched = Box::pin(switch_in(&mut site, state, direction, &previous)).await;
            if let Err(error) = switched.with_context(|| site.log()) {
                println!("{error:?}");
                failed.push(state);
            }
        }
        ensure!(failed.is_empty(), "the {direction:?} has failed in the states {failed:?}");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_in_any_state_continues_after_an_upgrade_with_a_slot() -> Result<()> {
        in_each_state(Direction::Upgrade, SLOT).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_in_any_state_continues_after_an_upgrade_with_polling() -> Result<()> {
        in_each_state(Direction::Upgrade, POLLING).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_in_any_state_continues_after_a_rollback_with_a_slot() -> Result<()> {
        in_each_state(Direction::Rollback, SLOT).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_in_any_state_continues_after_a_rollback_with_polling() -> Result<()> {
        in_each_state(Direction::Rollback, POLLING).await
    }
}
