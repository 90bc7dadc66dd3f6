//! Hints: advice for people, with commands that are filled in when the hint is printed.
//!
//! A fault is found far from the command line, where nobody knows whether the user types `waljet serve`, or adds
//! `--slot shop` to each command. So a [`Hint`] keeps its commands as values, and whoever prints it supplies the
//! [`Invocation`].

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Invocation, Remedy, plain_text};

/// Creates a [`Hint`], with the syntax of `format!`. Each argument is a [`Remedy`], a [`command`], another hint, or a
/// string.
///
/// ```
/// use waljet_fault::{Invocation, Remedy, hint};
///
/// let table = "outbox";
/// let hint = hint!("create table {table} with {}, then type {}", Remedy::Init, hint::command("check"));
/// let shop = Invocation { slot: Some("shop".to_owned()), ..Invocation::default() };
/// assert_eq!(hint.text(&shop), "create table outbox with waljet init --slot shop, then type waljet check --slot shop");
/// ```
#[macro_export]
macro_rules! hint {
    ($format:literal $(, $argument:expr)* $(,)?) => {{
        let builder = $crate::hint::Builder::default();
        builder.build(format_args!($format $(, builder.argument($argument.to_owned()))*))
    }};
}

/// Names a command of waljet, such as `slot drop --yes`. Its arguments are quoted for a shell already.
#[must_use]
pub fn command(arguments: impl Into<String>) -> Hint {
    Hint::of(HintPart::Command(arguments.into()))
}

/// A text whose commands have not been formatted yet.
///
/// It does not implement `Display`, so that `format!` cannot write its commands too early.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hint(Arc<Vec<HintPart>>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum HintPart {
    Words(String),
    Remedy(Remedy),
    Command(String),
    OtherSlot { slot: String, publication: Option<String>, hint: Hint },
}

impl Hint {
    /// Makes the hint's commands name this slot and publication, instead of those on the user's command line.
    #[must_use]
    pub fn with_slot(self, slot: &str, publication: Option<&str>) -> Self {
        Self::of(HintPart::OtherSlot { slot: slot.to_owned(), publication: publication.map(str::to_owned), hint: self })
    }

    /// Escapes the hint's words as [plain text](plain_text), for a hint that contains text from users.
    #[must_use]
    pub fn escaped(&self) -> Self {
        let escape = |part: &HintPart| match part {
            HintPart::Words(words) => HintPart::Words(plain_text(words)),
            command => command.clone(),
        };
        Self(Arc::new(self.0.iter().map(escape).collect()))
    }

    /// Formats the hint with the commands and flags of an installation.
    #[must_use]
    pub fn text(&self, invocation: &Invocation) -> String {
        let write = |part: &HintPart| match part {
            HintPart::Words(words) => words.clone(),
            HintPart::Remedy(remedy) => invocation.remedy(*remedy),
            HintPart::Command(arguments) => invocation.command(arguments),
            HintPart::OtherSlot { slot, publication, hint } => {
                let publication = publication.clone().or_else(|| invocation.publication.clone());
                hint.text(&Invocation { slot: Some(slot.clone()), publication, ..invocation.clone() })
            }
        };
        self.0.iter().map(write).collect()
    }

    /// Formats the hint for a plain `waljet run`. This is for libraries, which cannot know the installation's flags.
    #[must_use]
    pub fn plain(&self) -> String {
        self.text(&Invocation::default())
    }

    /// Formats the hint for a log field, or for a report that [is being printed](Invocation::printing).
    #[must_use]
    pub fn printed(&self) -> impl fmt::Display + use<> {
        Printed(self.clone())
    }

    fn of(part: HintPart) -> Self {
        Self(Arc::new(vec![part]))
    }
}

impl<T: Into<String>> From<T> for Hint {
    fn from(words: T) -> Self {
        Self::of(HintPart::Words(words.into()))
    }
}

impl From<Remedy> for Hint {
    fn from(remedy: Remedy) -> Self {
        Self::of(HintPart::Remedy(remedy))
    }
}

impl Serialize for Hint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.printed())
    }
}

/// A serialized hint is plain text: the sending process has formatted the commands with its own flags.
impl<'de> Deserialize<'de> for Hint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::from)
    }
}

struct Printed(Hint);

impl fmt::Display for Printed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text(&Invocation::current()))
    }
}

/// Collects the words and the arguments of [`hint!`](crate::hint!), in the order in which the format string has them.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Builder(RefCell<Vec<HintPart>>);

impl Builder {
    pub fn argument(&self, hint: impl Into<Hint>) -> impl fmt::Display {
        Argument(self, hint.into())
    }

    pub fn build(mut self: &Self, format: fmt::Arguments<'_>) -> Hint {
        // Writing to a vector cannot fail.
        let _ = fmt::write(&mut self, format);
        Hint(Arc::new(self.0.take()))
    }
}

impl fmt::Write for &Builder {
    fn write_str(&mut self, words: &str) -> fmt::Result {
        self.0.borrow_mut().push(HintPart::Words(words.to_owned()));
        Ok(())
    }
}

/// An argument of `hint!`. Formatting it adds its parts to the builder instead of writing text.
struct Argument<'a>(&'a Builder, Hint);

impl fmt::Display for Argument<'_> {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(Builder(collected), Hint(parts)) = self;
        collected.borrow_mut().extend_from_slice(parts);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_config(file: &str) -> Invocation {
        Invocation { config: Some(file.to_owned()), ..Invocation::default() }
    }

    #[test]
    fn one_hint_is_printed_for_each_installation_with_its_own_flags() {
        let hint = hint!("first {}", hint!("{}, then {}", Remedy::Init, command("check")));
        let print = || hint.printed().to_string();
        let (inner, outer) = with_config("a").printing(|| (with_config("b").printing(print), print()));
        assert_eq!(inner, "first waljet init --config b, then waljet check --config b");
        assert_eq!(outer, "first waljet init --config a, then waljet check --config a");
        assert_eq!(print(), "first waljet init, then waljet check");
    }

    #[test]
    fn text_of_users_is_never_taken_for_a_command() {
        let name = "waljet init {}";
        assert_eq!(hint!("{name} or {}", name).text(&with_config("a")), "waljet init {} or waljet init {}");
    }

    #[test]
    fn another_slot_applies_only_to_its_own_commands() {
        let hint = hint!("{}; {}", command("init").with_slot("copy", None), command("check"));
        assert_eq!(hint.text(&with_config("a")), "waljet init --config a --slot copy; waljet check --config a");
    }
}
