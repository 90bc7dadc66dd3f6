//! Reads and writes *notes*: named texts that the relay keeps in a stream's `metadata` for its readers. Servers before
//! 2.10 have no metadata, so a note goes into the `description` there, as `[name: text]`.

use serde_json::{Value, json};

/// The note on a stream that waljet has created, but that has no refill note to show it.
pub(crate) const CREATOR: &str = "waljet.creator";

/// Writes the note that waljet has created a stream into its settings, or removes it.
pub fn note_creator(is_noted: bool, settings: &mut Value, has_metadata: bool) {
    set(CREATOR, is_noted.then(|| "waljet".to_owned()), settings, has_metadata);
}

/// Returns the text of a note, from either place.
pub(crate) fn find<'a>(name: &str, metadata: &'a Value, description: &'a str) -> Option<&'a str> {
    let in_description = || description.split_once(&format!("[{name}: "))?.1.split_once(']').map(|(text, _)| text);
    metadata[name].as_str().or_else(in_description)
}

/// Writes a note into the settings of a stream, or removes it. All other settings stay.
pub(crate) fn set(name: &str, text: Option<String>, settings: &mut Value, has_metadata: bool) {
    // First remove the old note from both places.
    let description = settings["description"].as_str().unwrap_or_default();
    let (before, rest) = description.split_once(&format!("[{name}: ")).unwrap_or((description, "]"));
    let mut description = format!("{before}{}", rest.split_once(']').map_or("", |(_, after)| after));
    if let Some(metadata) = settings.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove(name);
        // When a service declares its stream again, nats-server 2.10 treats empty metadata as different from no
        // metadata.
        if metadata.is_empty()
            && let Some(all) = settings.as_object_mut()
        {
            all.remove("metadata");
        }
    }
    match text {
        Some(text) if has_metadata => settings["metadata"][name] = json!(text),
        Some(text) => description.push_str(&format!("[{name}: {text}]")),
        None => {}
    }
    if !description.is_empty() || settings.get("description").is_some() {
        settings["description"] = json!(description);
    }
}
