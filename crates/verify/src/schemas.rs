//! For `waljet verify --schemas`: validates payloads against the JSON Schemas in a directory, which are named
//! `<aggregate_type>/<event_type>/<version>.json`.

mod hyphens;
mod schema;

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use jsonschema::{Retrieve, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::IgnoredAny;
use serde_json::Value;
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_tls::read_text;

use self::schema::{Schema, ValidationResult};
use crate::error::VERIFY;

/// The characters of a path that are encoded in a URL.
const IN_URL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');
/// The longest description of a violation, in characters. It contains names from the payload.
const MAX_DESCRIPTION: usize = 300;
/// The maximum nesting depth of a validated payload. It is the limit of `serde_json`, and it also keeps the recursive
/// validator within its stack.
pub(super) const MAX_LEVELS: usize = 127;
/// A sentinel that replaces the violation for JSON that cannot be validated. Such a payload may well be valid.
pub(super) const BEYOND_LIMITS: &str = "beyond limits";

/// The compiled schemas of a directory.
pub struct Schemas {
    /// By aggregate type, event type and version.
    index: HashMap<String, HashMap<String, BTreeMap<String, Schema>>>,
    /// The first schema that could not decide about a payload because a pattern exceeded its step limit, and why.
    undecided: OnceLock<String>,
}

impl Schemas {
    /// Reads and compiles all schemas, so that a wrong one is reported before anything is compared.
    pub fn load(directory: &Path) -> Result<Self, Fault> {
        let directory = std::path::absolute(directory).map_err(|error| unreadable(directory, error))?;
        let mut files = Vec::new();
        find_files(&directory, 3, &mut files)?;
        // Index the files by their `$id`. One that is not JSON is skipped here, and reported when a schema needs it.
        let with_id = |schema: Value| {
            let id = jsonschema::uri::from_str(schema["$id"].as_str()?.trim_end_matches('#')).ok()?;
            Some((id.as_str().to_owned(), schema))
        };
        let by_id = files.iter().filter_map(|path| with_id(read_json(path).ok()?)).collect();
        let local = LocalFiles { by_id: Arc::new(by_id) };
        let mut schemas = Self { index: HashMap::new(), undecided: OnceLock::new() };
        for path in &files {
            let name = path.strip_prefix(&directory).unwrap_or(path).with_extension("");
            let parts: Vec<String> = name.iter().map(|part| part.to_string_lossy().into_owned()).collect();
            // A file at any other depth is not the schema of an event, although schemas can refer to it.
            let Ok([aggregate_type, event_type, version]) = <[String; 3]>::try_from(parts) else { continue };
            let url = format!("file://{}", utf8_percent_encode(&path.to_string_lossy(), IN_URL));
            let unusable = |cause: String| {
                halt(VERIFY, format!("schema {path:?} cannot be used")).cause(cause).hint(
                    "correct the schema; each schema that it refers to must be a file, found by its path or its $id",
                )
            };
            let schema = read_json(path).map_err(|error| unusable(error.to_string()))?;
            let compiled =
                Schema::compile(&url, &schema, local.clone()).map_err(|error| unusable(error.to_string()))?;
            schemas.index.entry(aggregate_type).or_default().entry(event_type).or_default().insert(version, compiled);
        }
        if schemas.index.is_empty() {
            return Err(halt(VERIFY, format!("directory {directory:?} contains no schema"))
                .hint("name the files <aggregate_type>/<event_type>/<version>.json, such as order/created/1.json"));
        }
        Ok(schemas)
    }

    /// Returns how a payload violates its schema: an empty text if it is valid, [`BEYOND_LIMITS`] if that is not known,
    /// and `None` if there is no schema. If the version is not known, any version of the type is sufficient.
    pub(super) fn violation(
        &self,
        (aggregate_type, event_type): (&str, &str),
        version: Option<&str>,
        payload: &[u8],
    ) -> Option<String> {
        if self.undecided.get().is_some() {
            // A schema has already hit its step limit, so the run will fail. Skip the rest, which could be as slow.
            return None;
        }
        // Without an aggregate type, the first segment of the event type names the directory.
        let (aggregate_type, event_type) =
            if aggregate_type.is_empty() { event_type.split_once('.')? } else { (aggregate_type, event_type) };
        let versions = self.index.get(aggregate_type)?.get(event_type)?;
        let value = if payload.is_empty() { Ok(Value::Null) } else { serde_json::from_slice(payload) };
        let mut last_violation = None;
        for (name, schema) in versions.iter().filter(|(name, _)| version.is_none_or(|version| version == *name)) {
            let file = || format!("{aggregate_type}/{event_type}/{name}.json");
            let what = match value.as_ref().map(|value| schema.validate_payload(value, payload.len())) {
                Ok(ValidationResult::Valid) => return Some(String::new()),
                Ok(ValidationResult::Invalid(what)) => what,
                Ok(ValidationResult::Undecided(why)) => {
                    self.undecided.get_or_init(|| format!("schema {:?} cannot be used: {why}", file()));
                    return None;
                }
                Err(_) if is_json(payload) => return Some(BEYOND_LIMITS.to_owned()),
                Err(error) => format!("the payload cannot be read as JSON: {error}"),
            };
            last_violation = Some(format!("violates schema {}: {what}", file()));
        }
        last_violation.map(|text| text.chars().take(MAX_DESCRIPTION).collect())
    }

    /// Fails if a schema could not decide about a payload. That is not the fault of the event.
    pub(super) fn check_decided(&self) -> Result<(), Fault> {
        let hint = "write the pattern without look-around and back-references, or without a repetition in a repetition";
        self.undecided.get().map_or(Ok(()), |what| Err(halt(VERIFY, what.clone()).hint(hint)))
    }
}

/// Checks only the grammar, which allows any depth and any number.
fn is_json(payload: &[u8]) -> bool {
    str::from_utf8(payload).is_ok_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok())
}

/// Adds the JSON files of a directory and its subdirectories, except hidden ones and examples.
fn find_files(directory: &Path, depth: u32, files: &mut Vec<PathBuf>) -> Result<(), Fault> {
    for entry in directory.read_dir().map_err(|error| unreadable(directory, error))? {
        let path = entry.map_err(|error| unreadable(directory, error))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || name.ends_with(".example.json") {
            continue;
        }
        if path.is_dir() && depth > 1 {
            find_files(&path, depth - 1, files)?;
        } else if name.ends_with(".json") {
            files.push(path);
        }
    }
    Ok(())
}

fn unreadable(directory: &Path, error: std::io::Error) -> Fault {
    halt(VERIFY, format!("directory {directory:?} cannot be read"))
        .cause(error)
        .hint("check the path that --schemas names")
}

fn read_json(path: &Path) -> Result<Value, Box<dyn Error + Send + Sync>> {
    // Reading a device or a pipe may block forever.
    if !path.metadata()?.is_file() {
        return Err("it is not a regular file".into());
    }
    let mut schema = serde_json::from_str(&read_text(path)?)?;
    hyphens::escape_in(&mut schema);
    Ok(schema)
}

/// Resolves references without the network.
#[derive(Clone)]
struct LocalFiles {
    by_id: Arc<HashMap<String, Value>>,
}

impl Retrieve for LocalFiles {
    fn retrieve(&self, url: &Uri<String>) -> Result<Value, Box<dyn Error + Send + Sync>> {
        let url = url.as_str();
        match url.strip_prefix("file://") {
            Some(path) => read_json(Path::new(&*percent_decode_str(path).decode_utf8()?)),
            None => Ok(self
                .by_id
                .get(url)
                .ok_or("schemas are never downloaded, and no file in the directory has this $id")?
                .clone()),
        }
    }
}
