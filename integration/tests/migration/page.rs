//! Runs the blocks of code of a page.

use anyhow::{Context, Result, ensure};
use waljet_integration::{run_cli, sql_on};
use waljet_testbed::Rig;

use crate::metrics::tree;
use crate::pages::blocks;

/// A page of the manual.
pub(super) struct Page {
    text: String,
}

/// A block of code.
pub(super) struct Block {
    language: String,
    pub(super) text: String,
}

impl Page {
    pub(super) fn read(name: &str) -> Result<Self> {
        Ok(Self { text: std::fs::read_to_string(tree(name))? })
    }

    /// Reads one section of a page as if it were a page of its own, whose sections are the subsections.
    pub(super) fn read_section(name: &str, heading: &str) -> Result<Self> {
        let page = Self::read(name)?;
        let section = page.text.split("\n## ").find(|section| section.starts_with(heading));
        let section = section.with_context(|| format!("{name} has no section {heading:?}"))?;
        Ok(Self { text: section.replace("\n### ", "\n## ") })
    }

    /// Returns the blocks of a section.
    pub(super) fn blocks(&self, heading: &str) -> Result<Vec<Block>> {
        let section = self.text.split("\n## ").find(|section| section.starts_with(heading));
        let section = section.with_context(|| format!("there is no section {heading:?}"))?;
        let block = |(language, text): (&str, &str)| Block { language: language.to_owned(), text: text.to_owned() };
        Ok(blocks(section).into_iter().map(block).collect())
    }
}

impl Block {
    /// Runs the block's SQL, or its commands of waljet.
    pub(super) async fn perform(&self, rig: &Rig) -> Result<()> {
        if self.language == "sql" {
            return sql_on(rig, &self.text).await;
        }
        for line in self.text.lines() {
            let args = line.strip_prefix("waljet ").with_context(|| format!("the test does not know {line:?}"))?;
            let args: Vec<&str> = args.split(' ').collect();
            let output = run_cli(rig, &args).await?;
            ensure!(output.code == 0, "{line}: {}{}", output.out, output.err);
            ensure!(args[0] != "verify" || output.out.contains(" stored"), "nothing was compared: {}", output.out);
        }
        Ok(())
    }
}
