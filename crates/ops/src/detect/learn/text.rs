//! Infers the template of a subject, a header or a JSON string: fixed text with column placeholders in between.
//!
//! `waljet config detect` infers it from pairs: messages of the user's present relay, each with the row that it came
//! from. `observed` has the text in each pair, and `findings` collects what the user should check.

use super::sources::{NUMBERS, Observed, SourceColumn, SourceColumns, TemplateFindings, is_related};
use crate::detect::names::{has_type, is_one_of};
use crate::detect::values::normalized;

/// If no template fits all pairs, one is derived from groups of this size. The comparison reports the other pairs.
const GROUP_SIZE: usize = 4;
const MAX_GROUPS: usize = 8;

#[derive(Clone, Debug)]
pub(super) enum TemplatePart<'a> {
    Literal(String),
    Column(&'a SourceColumn<'a>),
}

/// A text template.
#[derive(Clone, Debug)]
pub(super) struct Text<'a>(pub(super) Vec<TemplatePart<'a>>);

impl<'a> Text<'a> {
    /// Derives the template for the values of the header or member `name`. `location` describes it in `findings`.
    ///
    /// Returns `None` if they are not from the row, or if the template would contain a secret.
    pub(super) fn learn(
        sources: &'a SourceColumns<'a>,
        (name, location): (&str, &str),
        is_secret: bool,
        observed: &Observed<'_>,
        findings: &mut TemplateFindings,
    ) -> Option<Self> {
        let ranked = sources.ranked(name);
        let mut text = best_template(&ranked, name, observed);
        // Payloads often repeat the columns. So use their members only for what the columns do not explain.
        if !text.as_ref().is_some_and(|text| text.explains(observed)) {
            let with_members = [ranked.clone(), sources.members_for(name, observed)].concat();
            text = derive(&with_members, observed).filter(|text| text.columns().next().is_some()).or(text);
        }
        let text = text?;
        if text.literals().any(|literal| is_secret || !sources.may_copy(literal, observed)) {
            return None;
        }
        // Record the uncertainties: fixed text, and unused columns that resemble it or would fit as well.
        let fixed = normalized(&text.literals().collect::<String>());
        if !fixed.is_empty() || text.columns().next().is_none() {
            findings.constants.push(location.to_owned());
        }
        for source in text.columns() {
            findings.add_column(source, (name, location), observed);
        }
        let (first_pair, _) = observed[0];
        for unused in sources.with_members().filter(|other| text.columns().all(|used| used.name() != other.name())) {
            let value = normalized(unused.text(first_pair).unwrap_or_default());
            let is_word = unused.column.type_name == "text" && value.len() >= 3;
            if is_word && !unused.varies(observed) && fixed.contains(&value) {
                findings.resembling.push((location.to_owned(), unused.name().to_owned()));
            }
            let is_rival = unused.is_column() || text.columns().any(|used| !used.is_column());
            if is_rival && observed.iter().all(|(pair, value)| unused.has_text(*pair, value)) {
                findings.ambiguous.push((location.to_owned(), unused.name().to_owned()));
            }
        }
        Some(text)
    }

    pub(super) fn columns(&self) -> impl Iterator<Item = &'a SourceColumn<'a>> {
        self.0.iter().filter_map(|part| if let TemplatePart::Column(source) = part { Some(*source) } else { None })
    }

    fn literals(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| if let TemplatePart::Literal(text) = part { Some(text.as_str()) } else { None })
    }

    /// Returns the column, if it is the whole text.
    pub(super) fn whole(&self) -> Option<&'a SourceColumn<'a>> {
        self.columns().next().filter(|_| self.0.len() == 1)
    }

    /// Renders the template: fixed text with its braces escaped, and the result of `column` for each placeholder.
    pub(super) fn write(&self, column: impl Fn(&SourceColumn<'_>) -> String) -> String {
        let write = |part: &TemplatePart<'_>| match part {
            TemplatePart::Literal(text) => text.replace('{', "{{").replace('}', "}}"),
            TemplatePart::Column(source) => column(source),
        };
        self.0.iter().map(write).collect()
    }

    pub(super) fn template(&self) -> String {
        self.write(|source| format!("{{{}}}", source.placeholder))
    }

    /// Returns whether the template uses a column, and fits all pairs.
    fn explains(&self, observed: &Observed<'_>) -> bool {
        self.columns().next().is_some() && observed.iter().all(|(pair, value)| self.fits(*pair, value))
    }

    /// Returns whether the template produces `value` from the row of this pair.
    fn fits(&self, pair: usize, value: &str) -> bool {
        match self.whole() {
            Some(source) => source.has_text(pair, value),
            None => self.write(|source| source.text(pair).unwrap_or_default().to_owned()) == value,
        }
    }
}

/// Chooses the template for the header or member `name`. `ranked` has the columns, the most likely source first.
///
/// In order of preference: a column that is the whole text, a time in seconds, a template that fits all pairs, and a
/// template from a small group of pairs that fits at least half of all pairs.
fn best_template<'a>(ranked: &[&'a SourceColumn<'a>], name: &str, observed: &Observed<'_>) -> Option<Text<'a>> {
    let for_all_pairs = derive(ranked, observed);
    if for_all_pairs.as_ref().is_some_and(|text| text.whole().is_some()) {
        return for_all_pairs;
    }
    if let Some(source) = ranked.iter().copied().find(|source| is_time_in_seconds(source, name, observed)) {
        return Some(Text(vec![TemplatePart::Column(source)]));
    }
    if for_all_pairs.is_some() {
        return for_all_pairs;
    }
    let count_fitting = |text: &Text<'a>| observed.iter().filter(|(pair, value)| text.fits(*pair, value)).count();
    let guesses = observed.rchunks(GROUP_SIZE).take(MAX_GROUPS).filter_map(|group| derive(ranked, group));
    let best = guesses.filter(|text| text.columns().next().is_some()).max_by_key(count_fitting)?;
    let fitting = count_fitting(&best);
    (fitting > 1 && fitting * 2 >= observed.len()).then_some(best)
}

/// Returns whether each observed text is the time in `source`, rounded to seconds. At that precision, the publish time
/// often equals the insert time by chance, so the `name` of the header or member must also suggest the column.
fn is_time_in_seconds(source: &SourceColumn<'_>, name: &str, observed: &Observed<'_>) -> bool {
    (is_related(source.name(), name) || is_one_of(name, "created occurred time"))
        && !observed.is_empty()
        && observed.iter().all(|(pair, text)| source.has_rounded_time(*pair, text, 1_000_000))
}

/// Infers a template greedily, scanning all values from left to right in parallel. Each step takes the longest column
/// that comes next in every value, or else one character that all values share.
fn derive<'a>(ranked: &[&'a SourceColumn<'a>], observed: &Observed<'_>) -> Option<Text<'a>> {
    observed.first()?;
    if let Some(whole) = ranked.iter().find(|source| observed.iter().all(|(pair, text)| source.has_text(*pair, text))) {
        return Some(Text(vec![TemplatePart::Column(whole)]));
    }
    let sources: Vec<_> = ranked.iter().map(|source| (*source, source.varies(observed))).collect();
    let mut parts = Vec::new();
    // For each value, the number of its bytes that `parts` accounts for.
    let mut offsets = vec![0; observed.len()];
    while observed.iter().zip(&offsets).any(|((_, text), offset)| *offset < text.len()) {
        // If this column comes next in every value: its total length, the column, and its length in each value.
        let lengths = |(source, varies): &(&'a SourceColumn<'a>, bool)| {
            let length =
                |((pair, text), offset): (&(usize, &str), &usize)| length_at(source, *varies, *pair, text, *offset);
            let lengths: Vec<usize> = observed.iter().zip(&offsets).map(length).collect::<Option<_>>()?;
            Some((lengths.iter().sum::<usize>(), *source, lengths)).filter(|(sum, ..)| *sum > 0)
        };
        if let Some((_, source, lengths)) = sources.iter().rev().filter_map(lengths).max_by_key(|(sum, ..)| *sum) {
            offsets.iter_mut().zip(lengths).for_each(|(offset, length)| *offset += length);
            parts.push(TemplatePart::Column(source));
            continue;
        }
        // No column comes next, so all values must continue with the same character.
        let (_, first_text) = observed[0];
        let next = first_text[offsets[0]..].chars().next()?;
        for ((_, text), offset) in observed.iter().zip(&mut offsets) {
            if !text[*offset..].starts_with(next) {
                return None;
            }
            *offset += next.len_utf8();
        }
        match parts.last_mut() {
            Some(TemplatePart::Literal(literal)) => literal.push(next),
            _ => parts.push(TemplatePart::Literal(next.into())),
        }
    }
    Some(Text(parts))
}

/// Returns the length of a column's value, if `text` has it at `offset` and that is unlikely to be a coincidence.
fn length_at(source: &SourceColumn<'_>, varies: bool, pair: usize, text: &str, offset: usize) -> Option<usize> {
    let value = source.text(pair)?;
    let (before, rest) = text.split_at(offset);
    let after = rest.strip_prefix(value)?;
    let mut neighbours = before.chars().next_back().into_iter().chain(after.chars().next());
    let is_number = has_type(&source.column, NUMBERS);
    let is_delimited = match (varies, source.column.is_unique) {
        // A column whose value varies hardly matches by chance, but a number must not be part of a longer one.
        (true, _) => !is_number || neighbours.all(|c| !c.is_ascii_digit()),
        // The 1 in "1.0" is not a column.
        _ if is_number && !text.contains(char::is_alphabetic) => false,
        (false, true) => neighbours.all(|c| !c.is_alphanumeric()),
        // A column with one value must be a whole token: "order" is not the source of "order-service".
        (false, false) => neighbours.all(|c| ".:/".contains(c)),
    };
    is_delimited.then_some(value.len())
}
