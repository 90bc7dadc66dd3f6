//! Runs the blocks of code of a page.

use anyhow::{Context, Result, bail, ensure};
use waljet_integration::{LIMIT, run_cli, server_time, sql_on};
use waljet_testbed::{Rig, connect};

use crate::metrics::tree;
use crate::pages::blocks;

/// A page of the manual.
pub(super) struct Page {
    text: String,
    /// The value of the shell variable `START`.
    start: String,
}

/// A block of code.
pub(super) struct Block {
    language: String,
    pub(super) text: String,
}

impl Page {
    pub(super) fn read(name: &str) -> Result<Self> {
        Ok(Self { text: std::fs::read_to_string(tree(name))?, start: String::new() })
    }

    /// Reads one section of a page as if it were a page of its own, whose sections are the subsections.
    pub(super) fn read_section(name: &str, heading: &str) -> Result<Self> {
        let page = Self::read(name)?;
        let section = page.text.split("\n## ").find(|section| section.starts_with(heading));
        let section = section.with_context(|| format!("{name} has no section {heading:?}"))?;
        Ok(Self { text: section.replace("\n### ", "\n## "), start: String::new() })
    }

    /// Returns the blocks of a section.
    pub(super) fn blocks(&self, heading: &str) -> Result<Vec<Block>> {
        let section = self.text.split("\n## ").find(|section| section.starts_with(heading));
        let section = section.with_context(|| format!("there is no section {heading:?}"))?;
        let block = |(language, text): (&str, &str)| Block { language: language.to_owned(), text: text.to_owned() };
        Ok(blocks(section).into_iter().map(block).collect())
    }

    /// Does what a block shows.
    pub(super) async fn perform(&mut self, rig: &mut Rig, block: &Block) -> Result<()> {
        match block.language.as_str() {
            "sql" => sql_on(rig, &block.text).await,
            "toml" => block.text.split("\n\n").try_for_each(|table| configure(rig, table)),
            _ => {
                for line in block.text.lines() {
                    self.command(rig, line).await.with_context(|| line.to_owned())?;
                }
                Ok(())
            }
        }
    }

    async fn command(&mut self, rig: &mut Rig, line: &str) -> Result<()> {
        match line.replace("$START", &self.start).split(' ').collect::<Vec<_>>().as_slice() {
            ["systemctl", "start", "waljet"] => {
                rig.start_relay()?;
                rig.ready().await?;
            }
            ["systemctl", "stop", "waljet"] => {
                if rig.relay()?.ended()?.is_none() {
                    rig.relay()?.terminate(LIMIT)?;
                }
            }
            ["START=$(date", ..] => self.start = server_time(&connect(&rig.postgres.url()).await?).await?,
            ["waljet", args @ ..] => {
                let output = run_cli(rig, args).await?;
                ensure!(output.code == 0, "{}{}", output.out, output.err);
                ensure!(args[0] != "verify" || output.out.contains(" stored"), "nothing was compared: {}", output.out);
            }
            _ => bail!("the test does not know this command"),
        }
        Ok(())
    }
}

/// Adds one TOML table to the configuration.
fn configure(rig: &mut Rig, table: &str) -> Result<()> {
    let (header, keys) = table.trim().split_once('\n').context("an empty table")?;
    let name = header.trim_matches(['[', ']']);
    if header.starts_with("[[") {
        return rig.set_raw(name, &format!("[{{ {} }}]", keys.replace('\n', ", ")));
    }
    keys.lines()
        .filter_map(|line| line.split_once(" = "))
        .try_for_each(|(key, value)| rig.set_raw(&format!("{name}.{key}"), value))
}
