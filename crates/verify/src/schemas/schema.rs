//! Compiles one JSON Schema for `waljet verify --schemas`, and validates payloads against it with bounded time and
//! memory.
//!
//! The `jsonschema` crate does the validation, but some schemas would make it hang or exhaust memory. So this module
//! also builds a graph of the subschemas. It uses the graph to reject endless cycles of references, and to estimate the
//! cost of locating a violation before it asks the validator to do so.

use std::error::Error;

use jsonschema::error::ValidationErrorKind as Kind;
use jsonschema::{Draft, PatternOptions, Registry, Retrieve, ValidationError, Validator};
use jsonschema_graph::{Position, SchemaGraph};
use serde_json::Value;

/// The memory limit for one compiled pattern, in bytes. Long repetitions need a lot.
const MAX_PATTERN_BYTES: usize = 128 << 20;
/// The backtracking limit for a pattern with look-around or back-references, per string.
const MAX_PATTERN_STEPS: usize = 1_000_000;
/// The step limit for locating a violation, in addition to one step for each byte of the payload.
const MAX_SEARCH_STEPS: usize = 20_000;

/// The result of validating a payload.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ValidationResult {
    Valid,
    /// With the first violation. It has no values of the payload, because the report may be written to a log.
    Invalid(String),
    /// The schema cannot decide, for this reason.
    Undecided(String),
}

/// The part of a value to which a subschema applies.
enum ValuePart {
    Whole,
    Member(String),
    Members,
    Item(usize),
    Items,
}

/// A schema with all that it refers to.
pub(super) struct Schema {
    validator: Validator,
    /// For each subschema, the subschemas that it applies: to which part of the value, and their index in this list.
    /// Index 0 is the schema itself.
    applies: Vec<Vec<(ValuePart, usize)>>,
}

impl Schema {
    /// Compiles the schema at `url`; `files` has the schemas that it refers to.
    pub(super) fn compile(
        url: &str,
        schema: &Value,
        files: impl Retrieve + Clone + 'static,
    ) -> Result<Self, Box<dyn Error>> {
        // In later drafts, the content keywords are only annotations. Treat them that way in all drafts.
        let mut options = jsonschema::options().without_content_media_type_support("application/json");
        for encoding in ["base16", "base32", "base32hex", "base64", "base64url"] {
            options = options.without_content_encoding_support(encoding);
        }
        let options = options.with_base_uri(url).with_retriever(files.clone());
        // Try the default pattern options first, because any explicit limit turns off the fast paths for simple
        // patterns. Use the larger size limit only if that fails. The default backtracking limit equals ours.
        let large_patterns =
            PatternOptions::fancy_regex().size_limit(MAX_PATTERN_BYTES).backtrack_limit(MAX_PATTERN_STEPS);
        let validator = options.build(schema).or_else(|_| options.with_pattern_options(large_patterns).build(schema));
        let validator = validator.map_err(|error| match error.instance_path().as_str() {
            "" => error.to_string(),
            location => format!("at {location}: {error}"),
        })?;

        let draft = Draft::default().detect(schema);
        let registry = Registry::new().retriever(files).draft(draft).add(url, schema)?.prepare()?;
        let graph = SchemaGraph::build(registry.resolver(jsonschema::uri::from_str(url)?).lookup("#")?)?;
        // A cycle of references that never descends into the value would make validation recurse forever.
        let cycles = graph.components_by(|edge| edge.position == Position::Instance);
        if let Some(node) = graph.nodes().find(|node| cycles.is_cyclic(cycles.of(*node))) {
            let (file, location) = (graph.node(node).resource(), graph.node(node).pointer());
            let what = format!("{file}#{location} refers to itself for the same value, so validation would never end");
            return Err(what.into());
        }
        let part = |position| match position {
            Position::Instance => ValuePart::Whole,
            Position::Member(name) => ValuePart::Member(str::to_owned(name)),
            Position::AnyMember | Position::MemberName => ValuePart::Members,
            Position::Item(index) => ValuePart::Item(index),
            Position::AnyItem => ValuePart::Items,
        };
        let edges = |node| graph.edges(node).iter().map(|edge| (part(edge.position), edge.target.index())).collect();
        Ok(Self { validator, applies: graph.nodes().map(edges).collect() })
    }

    /// Validates a payload, which had `size` bytes.
    pub(super) fn validate_payload(&self, payload: &Value, size: usize) -> ValidationResult {
        if self.validator.is_valid(payload) {
            return ValidationResult::Valid;
        }
        if !self.can_locate_within(payload, MAX_SEARCH_STEPS + size) {
            return ValidationResult::Invalid(
                "payload: is not allowed; the schema has too many alternatives to locate the violation".to_owned(),
            );
        }
        let Err(error) = self.validator.validate(payload) else { return ValidationResult::Valid };
        match endless_pattern(&error) {
            Some(location) => ValidationResult::Undecided(format!(
                "the pattern at {location} needs more than {MAX_PATTERN_STEPS} steps for a string in a payload"
            )),
            None => ValidationResult::Invalid(describe(&error)),
        }
    }

    /// Returns whether locating a violation would take at most `steps`, by a depth-first walk over pairs of a subschema
    /// and a value. Deciding validity is fast, because the validator memoizes results. But to explain a violation, it
    /// follows every alternative: with a recursive `oneOf`, each level of the payload multiplies its time and memory.
    fn can_locate_within(&self, payload: &Value, steps: usize) -> bool {
        let (mut stack, mut steps_taken) = (vec![(0, payload)], 0);
        while let Some((node, value)) = stack.pop() {
            for (part, next) in &self.applies[node] {
                let with = |value| (*next, value);
                match part {
                    ValuePart::Whole => stack.push(with(value)),
                    ValuePart::Member(name) => stack.extend(value.get(name).map(with)),
                    ValuePart::Members => {
                        stack.extend(value.as_object().into_iter().flat_map(|all| all.values()).map(with));
                    }
                    ValuePart::Item(index) => stack.extend(value.get(index).map(with)),
                    ValuePart::Items => stack.extend(value.as_array().into_iter().flatten().map(with)),
                }
                if steps_taken + stack.len() > steps {
                    return false;
                }
            }
            steps_taken += 1;
        }
        true
    }
}

/// Returns the schema path of a pattern that exceeded the backtracking limit.
fn endless_pattern(error: &ValidationError<'_>) -> Option<String> {
    match error.kind() {
        Kind::BacktrackLimitExceeded { .. } => Some(error.schema_path().to_string()),
        Kind::AnyOf { context } | Kind::OneOfNotValid { context } => context.iter().flatten().find_map(endless_pattern),
        Kind::PropertyNames { error } => endless_pattern(error),
        _ => None,
    }
}

fn describe(error: &ValidationError<'_>) -> String {
    let what = match error.kind() {
        Kind::Required { .. } | Kind::Type { .. } | Kind::AdditionalProperties { .. } => error.masked().to_string(),
        Kind::FalseSchema => "is not allowed".to_owned(),
        kind => format!("does not satisfy \"{}\"", kind.keyword()),
    };
    format!("payload{}: {what}", error.instance_path())
}
