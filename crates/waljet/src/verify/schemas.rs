//! Validates payloads with the JSON Schemas of a folder: `<aggregate_type>/<event_type>/<version>.json`.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::path::{Path, PathBuf};

use boon::{Compiler, ErrorKind, SchemaIndex, UrlLoader, ValidationError};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde_json::Value;
use waljet_fault::Fault;
use waljet_tls::read_text;

use crate::error::{VERIFY, halt};

/// The characters of a path that have another meaning in a URL.
const IN_URL: &AsciiSet = &CONTROLS.add(b' ').add(b'#').add(b'%').add(b'?').add(b'\\');
/// The longest description of a violation, in characters. It contains names from the payload.
const MAX_DESCRIPTION: usize = 300;

/// The schemas of a folder.
pub(crate) struct Schemas {
    compiled: boon::Schemas,
    /// By aggregate type, event type and version.
    index: HashMap<String, HashMap<String, BTreeMap<String, SchemaIndex>>>,
}

impl Schemas {
    /// Reads and compiles all schemas, so that a wrong one is reported before anything is compared.
    pub(crate) fn load(folder: &Path) -> Result<Self, Fault> {
        let folder = std::path::absolute(folder).map_err(|error| unreadable(folder, error))?;
        let mut files = Vec::new();
        find_files(&folder, 3, &mut files)?;
        // A file that is not JSON is reported when a schema needs it.
        let with_id = |schema: Value| Some((schema["$id"].as_str()?.trim_end_matches('#').to_owned(), schema));
        let by_id = files.iter().filter_map(|path| with_id(read_json(path).ok()?)).collect();
        let mut compiler = Compiler::new();
        compiler.use_loader(Box::new(LocalFiles { by_id }));
        let mut schemas = Self { compiled: boon::Schemas::new(), index: HashMap::new() };
        for path in &files {
            let name = path.strip_prefix(&folder).unwrap_or(path).with_extension("");
            let parts: Vec<String> = name.iter().map(|part| part.to_string_lossy().into_owned()).collect();
            let Ok([aggregate_type, event_type, version]) = <[String; 3]>::try_from(parts) else { continue };
            let url = format!("file://{}", utf8_percent_encode(&path.to_string_lossy(), IN_URL));
            let compiled = compiler.compile(&url, &mut schemas.compiled).map_err(|error| {
                halt(VERIFY, format!("schema {path:?} cannot be used")).cause(format!("{error:#}")).hint(
                    "correct the schema; each schema that it refers to must be a file, found by its path or its $id",
                )
            })?;
            schemas.index.entry(aggregate_type).or_default().entry(event_type).or_default().insert(version, compiled);
        }
        if schemas.index.is_empty() {
            return Err(halt(VERIFY, format!("folder {folder:?} contains no schema"))
                .hint("name the files <aggregate_type>/<event_type>/<version>.json, such as order/created/1.json"));
        }
        Ok(schemas)
    }

    /// Returns how a payload violates its schema: an empty text if it is valid, `None` if there is no schema. If the version is not known,
    /// any version of the type is sufficient.
    pub(super) fn violation(
        &self,
        (aggregate_type, event_type): (&str, &str),
        version: Option<&str>,
        payload: &[u8],
    ) -> Option<String> {
        let versions = self.index.get(aggregate_type)?.get(event_type)?;
        let value = if payload.is_empty() { Ok(Value::Null) } else { serde_json::from_slice(payload) };
        let mut last = None;
        for (name, schema) in versions.iter().filter(|(name, _)| version.is_none_or(|version| version == *name)) {
            let what = match value
                .as_ref()
                .map(|value| self.compiled.validate(value, *schema).map_err(|error| describe(&error)))
            {
                Ok(Ok(())) => return Some(String::new()),
                Ok(Err(what)) => what,
                Err(error) => format!("the payload cannot be read as JSON: {error}"),
            };
            last = Some(format!("violates schema {aggregate_type}/{event_type}/{name}.json: {what}"));
        }
        last.map(|text| text.chars().take(MAX_DESCRIPTION).collect())
    }
}

/// Describes the first violation without values of the payload, because the report may be written to a log.
fn describe(mut error: &ValidationError<'_, '_>) -> String {
    while let Some(cause) =
        error.causes.first().filter(|_| !matches!(error.kind, ErrorKind::AnyOf | ErrorKind::OneOf(_)))
    {
        error = cause;
    }
    let what = match (&error.kind, error.kind.keyword_path()) {
        (ErrorKind::Required { .. } | ErrorKind::Type { .. } | ErrorKind::AdditionalProperties { .. }, _) => {
            error.kind.to_string()
        }
        (_, Some(keyword)) => format!("does not satisfy \"{keyword}\""),
        (_, None) => "is not allowed".to_owned(),
    };
    format!("payload{}: {what}", error.instance_location)
}

/// Adds the JSON files of a folder and its subfolders, except hidden ones and examples.
fn find_files(folder: &Path, depth: u32, files: &mut Vec<PathBuf>) -> Result<(), Fault> {
    for entry in folder.read_dir().map_err(|error| unreadable(folder, error))? {
        let path = entry.map_err(|error| unreadable(folder, error))?.path();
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

fn unreadable(folder: &Path, error: std::io::Error) -> Fault {
    halt(VERIFY, format!("folder {folder:?} cannot be read")).cause(error).hint("check the path that --schemas names")
}

fn read_json(path: &Path) -> Result<Value, Box<dyn Error>> {
    // A device or a pipe may have no end.
    if !path.metadata()?.is_file() {
        return Err("it is not a regular file".into());
    }
    Ok(serde_json::from_str(&read_text(path)?)?)
}

/// Resolves references without the network.
struct LocalFiles {
    by_id: HashMap<String, Value>,
}

impl UrlLoader for LocalFiles {
    fn load(&self, url: &str) -> Result<Value, Box<dyn Error>> {
        match url.strip_prefix("file://") {
            Some(path) => read_json(Path::new(&*percent_decode_str(path).decode_utf8()?)),
            None => Ok(self
                .by_id
                .get(url)
                .ok_or("schemas are never downloaded, and no file in the folder has this $id")?
                .clone()),
        }
    }
}
