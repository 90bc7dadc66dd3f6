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
        let count_fitting = |text: &Self| observed.iter().filter(|(pair, value)| text.fits(*pair, value)).count();
        // Rounded to seconds, the publish time often equals the insert time by chance. So accept such a match only if
        // the name of the header or member suggests that column.
        let has_seconds = |source: &&&SourceColumn<'_>| {
            (is_related(source.name(), name) || is_one_of(name, "created occurred time"))
                && !observed.is_empty()
                && observed.iter().all(|(pair, text)| source.has_rounded_time(*pair, text, 1_000_000))
        };
        let in_seconds = ranked.iter().find(has_seconds).map(|source| Self(vec![TemplatePart::Column(source)]));
        // In order of preference: a column that is the whole text, a time in seconds, a template that fits all pairs,
        // and a template from a small group that fits at least half of them.
        let text = derive(&ranked, observed).filter(|text| text.whole().is_some() || in_seconds.is_none());
        let text = text.or(in_seconds).or_else(|| {
            let guesses = observed.rchunks(GROUP_SIZE).take(MAX_GROUPS).filter_map(|group| derive(&ranked, group));
            let best = guesses.filter(|text| text.columns().next().is_some()).max_by_key(count_fitting);
            best.filter(|text| count_fitting(text) > 1 && count_fitting(text) * 2 >= observed.len())
        })?;
        if text.literals().any(|literal| is_secret || !sources.may_copy(literal, observed)) {
            return None;
        }
        // Record the uncertainties: fixed text, and unused columns that resemble it or would fit as well.
        let fixed = normalized(&text.literals().collect::<String>());
        findings.constants.extend((!fixed.is_empty() || text.columns().next().is_none()).then(|| location.to_owned()));
        text.columns().for_each(|source| findings.add_column(source, (name, location), observed));
        for other in ranked.iter().filter(|other| text.columns().all(|used| used.name() != other.name())) {
            let value = normalized(other.text(observed[0].0).unwrap_or_default());
            let is_word = other.column.type_name == "text" && value.len() >= 3;
            let entry = || (location.to_owned(), other.name().to_owned());
            findings.resembling.extend((is_word && !other.varies(observed) && fixed.contains(&value)).then(entry));
            findings.ambiguous.extend(observed.iter().all(|(pair, value)| other.has_text(*pair, value)).then(entry));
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
        self.write(|source| format!("{{column.{}}}", source.name()))
    }

    /// Returns whether the template produces `value` from the row of this pair.
    fn fits(&self, pair: usize, value: &str) -> bool {
        match self.whole() {
            Some(source) => source.has_text(pair, value),
            None => self.write(|source| source.text(pair).unwrap_or_default().to_owned()) == value,
        }
    }
}

/// Infers a template greedily, scanning all values from left to right in parallel. Each step takes the longest column
/// that comes next in every value, or else one character that all values share.
fn derive<'a>(ranked: &[&'a SourceColumn<'a>], observed: &Observed<'_>) -> Option<Text<'a>> {
    observed.first()?;
    if let Some(whole) = ranked.iter().find(|source| observed.iter().all(|(pair, text)| source.has_text(*pair, text))) {
        return Some(Text(vec![TemplatePart::Column(whole)]));
    }
    let sources: Vec<_> = ranked.iter().map(|source| (*source, source.varies(observed))).collect();
    let (mut parts, mut offsets) = (Vec::new(), vec![0; observed.len()]);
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
        let next = observed[0].1[offsets[0]..].chars().next()?;
        for ((_, text), offset) in observed.iter().zip(&mut offsets) {
            *offset += text[*offset..].starts_with(next).then(|| next.len_utf8())?;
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
    let (value, (before, rest)) = (source.text(pair)?, text.split_at(offset));
    let after = rest.strip_prefix(value)?;
    let mut neighbours = before.chars().next_back().into_iter().chain(after.chars().next());
    let is_number = has_type(source.column, NUMBERS);
    let is_delimited = match (varies, source.column.is_unique) {
        (true, _) => !is_number || neighbours.all(|c| !c.is_ascii_digit()),
        // The 1 in "1.0" is not a column.
        _ if is_number && !text.contains(char::is_alphabetic) => false,
        (false, true) => neighbours.all(|c| !c.is_alphanumeric()),
        // A column with one value must be a whole token: "order" is not the source of "order-service".
        (false, false) => neighbours.all(|c| ".:/".contains(c)),
    };
    is_delimited.then_some(value.len())
}
