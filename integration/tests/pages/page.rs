//! Reads the blocks of code of a page.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Returns the top of the tree.
pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Reads a file of the tree.
pub(crate) fn read(file: &str) -> Result<String> {
    std::fs::read_to_string(root().join(file)).with_context(|| format!("read {file}"))
}

/// Returns the text between a heading and the next one.
pub(crate) fn section(page: &str, heading: &str) -> Result<String> {
    let text = read(page)?;
    let (_, below) =
        text.split_once(&format!("## {heading}\n")).with_context(|| format!("{page} has no {heading:?}"))?;
    Ok(below.split("\n##").next().unwrap_or_default().to_owned())
}

/// Returns the language and the code of each block.
pub(crate) fn blocks(text: &str) -> Vec<(&str, &str)> {
    text.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n')).collect()
}

/// Returns the commands of a shell block, without comments.
pub(crate) fn commands(block: &str) -> Vec<String> {
    let (mut all, mut command, mut quote) = (Vec::new(), String::new(), None);
    let mut chars = block.chars().chain(['\n']).peekable();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (None, '\n') => all.push(std::mem::take(&mut command).trim().to_owned()),
            (None, '#') if command.is_empty() || command.ends_with(' ') => {
                while chars.next_if(|c| *c != '\n').is_some() {}
            }
            (None | Some('"'), '\\') => command.extend([c].into_iter().chain(chars.next())),
            (None, '"' | '\'') => {
                quote = Some(c);
                command.push(c);
            }
            _ => {
                quote = quote.filter(|open| *open != c);
                command.push(c);
            }
        }
    }
    all.push(command);
    all.retain(|command| !command.is_empty());
    all
}

#[test]
fn a_command_may_have_several_lines_and_a_comment() {
    let block = "a 'b # c'  # it's d\n# e\n  f \\\n g\nh \"i\\\"\nj\"\n";
    assert_eq!(commands(block), ["a 'b # c'", "f \\\n g", "h \"i\\\"\nj\""]);
}
