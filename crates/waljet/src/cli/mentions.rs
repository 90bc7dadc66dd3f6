//! Tests that every command, flag and configuration key mentioned in a message or a documentation page exists.
//!
//! The tests extract the string literals from the product's sources, and the code spans from the Markdown pages. They
//! check the words after "waljet" against the clap definitions, and dotted names against the table of keys. This
//! catches a hint that still names a renamed flag.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::CommandFactory;
use waljet_config::keys::KEYS;

use super::Cli;

/// Words that may follow "waljet" in an ordinary sentence. Any other word after it is treated as a command.
const SENTENCE_WORDS: [&str; 48] = [
    "accepts",
    "and",
    "answers",
    "before",
    "called",
    "cannot",
    "compares",
    "confirms",
    "connects",
    "continues",
    "could",
    "does",
    "drops",
    "ended",
    "goes",
    "has",
    "ignores",
    "is",
    "itself",
    "keeps",
    "knows",
    "may",
    "needs",
    "program",
    "publishes",
    "reads",
    "recognizes",
    "reconnects",
    "refuses",
    "rejects",
    "relays",
    "requested",
    "retries",
    "sends",
    "slows",
    "stands",
    "stores",
    "supports",
    "takes",
    "then",
    "to",
    "tries",
    "used",
    "uses",
    "waits",
    "was",
    "will",
    "would",
];

/// Sections whose keys are checked. The names of the other sections also occur in subjects and in code.
const SECTIONS: [&str; 9] =
    ["postgres", "route", "nats", "publisher", "window", "retry", "admin", "shutdown", "dead_letter"];

#[test]
fn every_command_that_a_message_a_hint_or_a_page_names_exists() {
    let mut wrong = Vec::new();
    for (location, text) in texts() {
        wrong.extend(unknown_commands(&text).into_iter().map(|what| format!("{location}: {what}")));
    }
    assert!(wrong.is_empty(), "not commands of this version:\n{}", wrong.join("\n"));
}

#[test]
fn every_command_line_on_a_page_is_accepted() {
    let mut wrong = Vec::new();
    let mut count = 0;
    for page in pages() {
        // The pages on migration keep a time in a shell variable, and the README keeps a position in a file.
        let text = read(&page).replace("$START", "2026-12-17T06:00:00Z").replace("$(cat position)", "0/1F79058");
        for line in command_lines(&text) {
            count += 1;
            if let Err(error) = Cli::command().try_get_matches_from(&line) {
                wrong.push(format!("{}: {}: {}", page.display(), line.join(" "), error.kind()));
            }
        }
    }
    assert!(wrong.is_empty(), "commands that the program refuses:\n{}", wrong.join("\n"));
    assert!(count > 25, "only {count} were found");
}

#[test]
fn every_key_that_a_message_a_hint_or_a_page_names_exists() {
    let mut wrong = Vec::new();
    for (location, text) in texts() {
        wrong.extend(unknown_keys(&text).into_iter().map(|what| format!("{location}: {what}")));
    }
    assert!(wrong.is_empty(), "not keys of this version:\n{}", wrong.join("\n"));
}

#[test]
fn every_error_of_the_log_has_a_code() {
    let mut count = 0;
    for file in sources() {
        let source = read(&file);
        for (at, _) in source.match_indices("error!(").filter(|(at, _)| !source[..*at].ends_with("compile_")) {
            count += 1;
            let fields = source[at..].split('"').next().unwrap_or_default();
            assert!(fields.contains("code"), "{}: {fields}", file.display());
        }
    }
    assert!(count > 3, "only {count} were found");
}

#[test]
fn what_does_not_exist_is_found() {
    let commands =
        ["then waljet dead-letters eat", "`waljet slot eat`", "waljet run --fast", "see waljet slot advance --top X"];
    for text in commands {
        assert_eq!(unknown_commands(text).len(), 1, "{text}");
    }
    for text in [
        "waljet goes on",
        "waljet slot create, and waljet run --accept-gap",
        "waljet slot advance --to LSN",
        "waljet test-consumer -- x --fast",
        "cargo build -p waljet -p waljet-demo --timings",
    ] {
        assert_eq!(unknown_commands(text), [""; 0], "{text}");
    }
    let page = "```sh\nA=b waljet trace 'a b' | head  # c\ncargo run -p waljet\nwaljet route \\\n  --sample \
                2\n```\n`waljet x`";
    assert_eq!(command_lines(page), [vec!["waljet", "trace", "a b"], vec!["waljet", "route", "--sample", "2"]]);
    assert_eq!(unknown_keys("set nats.tls.ca_file, or nats.tls.ca and nats.password_file"), ["nats.tls.ca_file"]);
    let code = "f(\"a \\\"b\\\" c\", 'x', '\"', r#\"raw \"x\"\"#) // \"comment\"\n\"two \\\n    lines\"";
    assert_eq!(literals(code), ["a \"b\" c", "raw \"x\"", "two lines"]);
}

/// `Remedy` implements `Display` for libraries. In a format string, it would be written without the user's flags.
#[test]
fn no_remedy_is_written_before_its_hint_is_printed() {
    let remedies = ["{Init}", "{Grant}", "{CatchUp}", "{Accept", "{Replace", "{Start"];
    let mut early = texts();
    early.retain(|(_, text)| remedies.iter().any(|remedy| text.contains(remedy)));
    assert!(early.is_empty(), "pass the remedy as an argument of hint!: {early:#?}");
}

/// Returns all string literals outside test modules and all code on documentation pages, each with its file name.
fn texts() -> Vec<(String, String)> {
    let mut texts = Vec::new();
    for file in sources() {
        let source = read(&file);
        let (source, _) = source.split_once("\nmod tests {").unwrap_or((&source, ""));
        // The function `command` puts the program's name before its argument.
        let source = source.replace("command(format!(\"", "command(\"").replace(" command(\"", "(command(\"");
        let source = source.replace("(command(\"", "(\"waljet ");
        texts.extend(literals(&source).into_iter().map(|text| (file.display().to_string(), text)));
    }
    for page in pages() {
        texts.extend(code(&read(&page)).into_iter().map(|text| (page.display().to_string(), text)));
    }
    texts.push(("docker-compose.yml".to_owned(), read(&root().join("docker-compose.yml"))));
    assert!(texts.len() > 500, "only {} texts were found", texts.len());
    texts
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the source files of the product.
fn sources() -> Vec<PathBuf> {
    let (crates, mut files) = (root().join("crates"), Vec::new());
    collect(&crates, "rs", &mut files);
    let is_product = |path: &Path| path.iter().nth(1).is_some_and(|part| part == "src") && !path.starts_with("testbed");
    files.retain(|file| file.strip_prefix(&crates).is_ok_and(is_product) && !file.ends_with("cli/mentions.rs"));
    files
}

/// Returns all pages for users.
fn pages() -> Vec<PathBuf> {
    let mut pages = vec![root().join("README.md")];
    collect(&root().join("docs"), "md", &mut pages);
    pages
}

/// Returns the commands of waljet in the shell blocks of a page, each as its words.
fn command_lines(page: &str) -> Vec<Vec<String>> {
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let lines = blocks.flat_map(|block| block.replace("\\\n", " ").lines().map(words).collect::<Vec<_>>());
    let commands = lines.filter_map(|words| {
        let at = words.iter().position(|word| word == "waljet" || word.ends_with("/waljet"))?;
        // It is a command only if nothing precedes it but variable assignments, or the `exec` of a container.
        let runs = words[..at].iter().all(|word| word.contains('=')) || words[..at].contains(&"exec".to_owned());
        runs.then(|| words[at..].to_vec())
    });
    commands.collect()
}

/// Splits a line as a shell does, up to a comment or another command.
pub(super) fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    for c in line.chars() {
        match (quote, c) {
            (Some(open), _) if open == c => quote = None,
            (Some(_), _) => word.push(c),
            (None, '\'' | '"') => quote = Some(c),
            (None, '#') if word.is_empty() => break,
            (None, '|' | ';' | '&' | '>') => break,
            (None, _) if c.is_whitespace() => words.push(std::mem::take(&mut word)),
            (None, _) => word.push(c),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()))
}

fn collect(directory: &Path, extension: &str, files: &mut Vec<PathBuf>) {
    let entries = std::fs::read_dir(directory).unwrap_or_else(|error| panic!("read {}: {error}", directory.display()));
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        if path.is_dir() {
            collect(&path, extension, files);
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(path);
        }
    }
}

/// Returns the code blocks and inline code spans of a page.
fn code(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (at, part) in page.split("```").enumerate() {
        if at % 2 == 1 {
            // Names of a client library, such as `nats.errors`, look like keys.
            let is_program = part.starts_with("python\n") || part.starts_with("go\n");
            found.extend((!is_program).then(|| part.to_owned()));
        } else {
            found.extend(part.split('`').skip(1).step_by(2).map(str::to_owned));
        }
    }
    found
}

/// Returns the words after "waljet" that are neither part of an ordinary sentence nor a valid command or flag.
fn unknown_commands(text: &str) -> Vec<String> {
    // Building it gives each command the global flags of its parents. That is too slow to repeat for each text.
    static ROOT: LazyLock<clap::Command> = LazyLock::new(|| {
        let mut root = Cli::command();
        root.build();
        root
    });
    let root = &*ROOT;
    let mut wrong = Vec::new();
    // In these contexts, "waljet" is the name of a role or of a cargo package.
    let text = text.replace("--grant-to waljet", "--grant-to ROLE").replace("-p waljet ", "-p PACKAGE ");
    for (at, name) in text.match_indices("waljet ") {
        if text[..at].chars().next_back().is_some_and(|before| before.is_alphanumeric() || "-_/.".contains(before)) {
            continue;
        }
        let line = text[at + name.len()..].lines().next().unwrap_or_default();
        // An inline code span ends at its backtick, and a command ends where the next one starts.
        let line = line.split('`').next().unwrap_or_default().split("waljet ").next().unwrap_or_default();
        let words = line.split_whitespace().map(|word| word.trim_matches(|c: char| ",;:.()'\"".contains(c)));
        let mut command = root;
        // After the first flag, a word may be that flag's value, so it is not checked as a subcommand.
        let mut has_seen_flag = false;
        // Arguments after `--` belong to another program.
        for word in words.skip_while(|word| *word == "--").take_while(|word| *word != "--") {
            if let Some(found) = command.find_subcommand(word) {
                command = found;
            } else if let Some(flag) = word.strip_prefix("--") {
                has_seen_flag = true;
                let flag = flag.split('=').next().unwrap_or_default();
                let known = |command: &clap::Command| command.get_arguments().any(|arg| arg.get_long() == Some(flag));
                if !known(command) && !known(root) && flag != "help" && flag != "version" {
                    wrong.push(format!("waljet {} --{flag}", command.get_name()));
                }
            } else if !has_seen_flag && command.has_subcommands() && is_word(word) {
                if command.get_name() != "waljet" || !SENTENCE_WORDS.contains(&word) {
                    wrong.push(format!("{} {word}", command.get_name()));
                }
                break;
            } else if !has_seen_flag {
                break;
            }
        }
    }
    wrong
}

fn is_word(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
}

/// Returns the words that look like keys of these sections, but are not keys.
fn unknown_keys(text: &str) -> Vec<String> {
    let inside = |c: char| c.is_ascii_alphanumeric() || "._".contains(c);
    let words = text.split(|c: char| !inside(c)).map(|word| word.trim_end_matches('.'));
    let of_section = |word: &&str| {
        let section = word.split_once('.').map(|(section, _)| section);
        section.is_some_and(|section| SECTIONS.contains(&section))
    };
    // Names that end like this are hosts, or files such as the `route.ts` of Next.js.
    let is_not_host_or_file = |word: &&str| !word.ends_with(".example") && !word.ends_with(".ts");
    words.filter(of_section).filter(is_not_host_or_file).filter(|word| !is_key(word)).map(str::to_owned).collect()
}

/// Returns whether a path is a key, the `_file` variant of a secret key, or a section of keys.
fn is_key(path: &str) -> bool {
    let secret = path.strip_suffix("_file").unwrap_or(path);
    KEYS.iter()
        .any(|key| key.path == path || (key.path == secret && key.has_file_twin()) || is_in_section(key.path, path))
}

fn is_in_section(key: &str, section: &str) -> bool {
    key.strip_prefix(section).is_some_and(|rest| rest.starts_with('.'))
}

/// Returns the string literals of a source.
fn literals(source: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = source;
    while let Some(first) = rest.chars().next() {
        if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
        } else if let Some(after) = rest.strip_prefix("r#\"") {
            let (text, after) = after.split_once("\"#").unwrap_or((after, ""));
            found.push(text.to_owned());
            rest = after;
        } else if let Some(after) = rest.strip_prefix('"') {
            let (text, after) = literal(after);
            found.push(text);
            rest = after;
        } else if rest.starts_with("'\"'") {
            rest = &rest[3..];
        } else {
            rest = &rest[first.len_utf8()..];
        }
    }
    found
}

/// Returns a literal without its escapes, and what follows its closing quote.
fn literal(source: &str) -> (String, &str) {
    let mut text = String::new();
    let mut rest = source;
    loop {
        let mut chars = rest.chars();
        match (chars.next(), chars.clone().next()) {
            (None, _) => return (text, rest),
            (Some('"'), _) => return (text, chars.as_str()),
            (Some('\\'), Some('\n')) => rest = chars.as_str().trim_start(),
            (Some('\\'), Some(escaped)) => {
                text.push(if escaped == 'n' { '\n' } else { escaped });
                rest = &chars.as_str()[escaped.len_utf8()..];
            }
            (Some(c), _) => {
                text.push(c);
                rest = chars.as_str();
            }
        }
    }
}
