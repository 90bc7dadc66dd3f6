//! What the pages say about the tree: links, names of tests, files. No server runs.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// The top of the tree.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the tree is there")
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

/// The folder of builds, at the top of the tree. Some clones have it, so no result may depend on it.
const BUILT: &str = "target";

/// The same for the folders of installed packages, which may be anywhere.
const INSTALLED: [&str; 2] = ["node_modules", ".venv"];

/// Returns the files below a folder that end in `extension`, without those of installed packages.
fn files(folder: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
        let path = entry?.path();
        if INSTALLED.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        if path.is_dir() {
            found.extend(files(&path, extension)?);
        } else if path.extension().is_some_and(|ending| ending == extension) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Returns all pages, wherever they are.
fn pages() -> Result<Vec<PathBuf>> {
    let mut pages = vec![root().join("crates/README.md")];
    for folder in ["docs", "examples", "integration", "schema"] {
        pages.extend(files(&root().join(folder), "md")?);
    }
    // All other pages in the top folder.
    for entry in std::fs::read_dir(root())? {
        let path = entry?.path();
        if path.extension().is_some_and(|ending| ending == "md") {
            pages.push(path);
        }
    }
    ensure!(pages.len() > 5, "only {pages:?} were found");
    Ok(pages)
}

/// Returns a page without its blocks of code.
fn prose(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// Returns the targets of `[text](target)`.
fn links(page: &str) -> Vec<String> {
    let ends = page.split("](").skip(1);
    ends.filter_map(|rest| Some(rest.split_once(')')?.0.split_whitespace().next()?.to_owned())).collect()
}

/// Returns the spans of code, without those of whole blocks.
fn spans(page: &str) -> Vec<String> {
    prose(page).split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns the anchors of a page's headings, as they are made from their text.
fn anchors(page: &str) -> HashSet<String> {
    let page = prose(page);
    let headings =
        page.lines().filter_map(|line| line.strip_prefix('#').map(|rest| rest.trim_start_matches('#').trim()));
    let mut anchors = HashSet::new();
    for heading in headings {
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        let anchor: String = kept.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() }).collect();
        let same = (1..).map(|n| format!("{anchor}-{n}")).find(|next| !anchors.contains(next));
        anchors.insert(if anchors.contains(&anchor) { same.unwrap_or_default() } else { anchor });
    }
    anchors
}

#[test]
fn every_relative_link_leads_to_a_file_and_to_a_heading_of_it() -> Result<()> {
    let mut broken = Vec::new();
    let mut count = 0;
    let of_libraries = ["conformance", "go", "python", "typescript"].map(|name| format!("clients/{name}/README.md"));
    for page in pages()?.into_iter().chain(of_libraries.map(|page| root().join(page))) {
        let text = read(&page)?;
        for link in links(&prose(&text)).iter().filter(|link| !link.contains("://") && !link.starts_with("mailto:")) {
            count += 1;
            let (file, anchor) =
                link.split_once('#').map_or((link.as_str(), None), |(file, anchor)| (file, Some(anchor)));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let there = target.exists() && target.canonicalize()?.starts_with(root());
            let heading = match anchor {
                Some(anchor) if there && target.is_file() => anchors(&read(&target)?).contains(anchor),
                Some(_) => false,
                None => true,
            };
            if !there || !heading {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    ensure!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    ensure!(count > 2, "only {count} links were found");
    Ok(())
}

#[test]
fn the_contents_list_each_page_of_the_manual() -> Result<()> {
    let mut listed = HashSet::new();
    for contents in ["docs/README.md", "docs/contributing/README.md"].map(|page| root().join(page)) {
        for row in read(&contents)?.lines().filter(|line| line.starts_with("| [")) {
            listed.extend(links(row).first().and_then(|link| contents.with_file_name(link).canonicalize().ok()));
        }
    }
    for page in files(&root().join("docs"), "md")? {
        // One row stands for the folder of the decisions.
        let has_row = page.ancestors().any(|path| listed.contains(path));
        ensure!(has_row || page.ends_with("README.md"), "no contents have a row for {}", page.display());
    }
    Ok(())
}

/// The names of all tests.
struct Tests {
    names: HashSet<String>,
}

impl Tests {
    fn read() -> Result<Self> {
        let mut names = HashSet::new();
        for folder in ["crates", "integration"] {
            for file in files(&root().join(folder), "rs")? {
                let mut is_test = false;
                for line in read(&file)?.lines().map(str::trim) {
                    is_test |= line == "#[test]" || line.starts_with("#[tokio::test");
                    if is_test && let Some(function) = line.trim_start_matches("async ").strip_prefix("fn ") {
                        names.extend(function.split('(').next().map(str::to_owned));
                        is_test = false;
                    }
                }
            }
        }
        Ok(Self { names })
    }

    /// Returns whether there is a test of this name.
    fn test(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Returns whether this is a test, or a script, file or folder of tests.
    fn has(&self, name: &str) -> bool {
        let path = root().join(name.trim_start_matches("./"));
        path.exists() || path.with_extension("rs").exists() || self.test(name)
    }
}

#[test]
fn the_readme_of_the_crates_lists_each_one() -> Result<()> {
    let page = read(&root().join("crates/README.md"))?;
    let listed: HashSet<String> =
        page.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0.to_owned())).collect();
    let entries = std::fs::read_dir(root().join("crates"))?;
    let mut there: HashSet<String> =
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect::<Result<_>>()?;
    there.remove("README.md");
    ensure!(listed == there, "crates/README.md lists {listed:?}, and there are {there:?}");
    Ok(())
}

#[test]
fn the_architecture_can_be_read_at_once() -> Result<()> {
    let page = read(&root().join("docs/contributing/architecture.md"))?;
    ensure!(page.lines().count() < 200, "the page is too long to be read at once");
    Ok(())
}

#[test]
fn every_test_that_the_guarantees_rest_on_exists() -> Result<()> {
    let page = read(&root().join("docs/contributing/testing.md"))?;
    let (_, shown) = page.split_once("\n## Tests of the guarantees\n").context("the section is missing")?;
    let tests = Tests::read()?;
    let names = spans(shown);
    let missing: Vec<&String> = names.iter().filter(|name| !tests.has(name)).collect();
    ensure!(missing.is_empty(), "docs/contributing/testing.md names tests that do not exist: {missing:?}");
    ensure!(names.len() > 20, "only {} names were found", names.len());
    Ok(())
}

/// Checks a page that lists faults of other programs: each row names a fault first, and its tests last.
fn each_fault_names_tests_that_exist(path: &str, expected: usize) -> Result<()> {
    let page = read(&root().join(path))?;
    let tests = Tests::read()?;
    let mut wrong = Vec::new();
    let mut cases = HashSet::new();
    let heading = |row: &str| row.starts_with("| what goes wrong") || row.starts_with("| ---");
    let mut columns = 0;
    for row in page.lines().filter(|line| line.starts_with("| ")) {
        let cells: Vec<&str> = row.trim_matches('|').split(" | ").map(str::trim).collect();
        if heading(row) {
            columns = cells.len();
            continue;
        }
        if cells.len() != columns || cells.contains(&"") {
            wrong.push(format!("{row}: expected {columns} columns with a text"));
            continue;
        }
        let case = cells[0];
        if !cases.insert(case) {
            wrong.push(format!("{case}: is listed twice"));
        }
        let names = spans(cells[columns - 1]);
        if names.is_empty() {
            wrong.push(format!("{case}: names no test"));
        }
        wrong.extend(names.iter().filter(|name| !tests.test(name)).map(|name| format!("{case}: no test {name}")));
    }
    ensure!(wrong.is_empty(), "{path}: {wrong:#?}");
    ensure!(cases.len() == expected, "{} cases were found", cases.len());
    Ok(())
}

#[test]
fn every_fault_case_names_tests_that_exist() -> Result<()> {
    each_fault_names_tests_that_exist("integration/tests/README.md", 145)
}

#[test]
fn every_fault_of_webhook_senders_has_a_test() -> Result<()> {
    each_fault_names_tests_that_exist("integration/tests/webhooks/README.md", 52)
}

#[test]
fn figures_of_the_readme_are_those_of_the_benchmarks() -> Result<()> {
    let [readme, page] = ["README.md", "docs/reference/benchmarks.md"].map(|page| read(&root().join(page)));
    let readme = readme?;
    let (_, section) = readme.split_once("\n## Performance\n").context("README.md has no section Performance")?;
    let section = section.split("\n## ").next().unwrap_or_default();
    // A number with a comma or a point is a measured figure, not a count of cores.
    let figures: Vec<&str> = section
        .split(|c: char| !(c.is_ascii_digit() || ".,".contains(c)))
        .map(|word| word.trim_matches(['.', ',']))
        .filter(|word| word.contains(['.', ',']))
        .collect();
    let page = page?;
    let other: Vec<&&str> = figures.iter().filter(|figure| !page.contains(**figure)).collect();
    ensure!(other.is_empty(), "docs/reference/benchmarks.md does not have {other:?}");
    ensure!(figures.len() > 2, "only {figures:?} were found");
    Ok(())
}

#[test]
fn pages_ask_for_the_version_of_rust_that_the_manifest_asks_for() -> Result<()> {
    let manifest = read(&root().join("Cargo.toml"))?;
    let (_, version) = manifest.split_once("rust-version = \"").context("Cargo.toml has no rust-version")?;
    let version = version.split('"').next().unwrap_or_default();
    let mut count = 0;
    for page in pages()? {
        for named in read(&page)?.split("Rust 1.").skip(1) {
            let minor: String = named.chars().take_while(char::is_ascii_digit).collect();
            ensure!(version == format!("1.{minor}"), "{} names Rust 1.{minor}, expected {version}", page.display());
            count += 1;
        }
    }
    ensure!(count > 1, "{count} pages name a version of Rust");
    Ok(())
}

#[test]
fn pages_name_no_path_outside_of_the_tree() -> Result<()> {
    let outside = ["/root/", "/tmp/", "/home/", "../../.."];
    for page in pages()? {
        let text = read(&page)?;
        for part in outside {
            ensure!(!text.contains(part), "{} names {part}", page.display());
        }
    }
    Ok(())
}

#[test]
fn what_the_readme_says_to_run_is_there() -> Result<()> {
    for file in ["docker-compose.yml", "demo", "test", "tools.sh", ".ci/run", "Cargo.lock"] {
        ensure!(root().join(file).is_file(), "{file} is missing");
    }
    for page in pages()? {
        // The programs in TypeScript import files of the reader's project.
        let text = read(&page)?.replace("from \"./", "from \"");
        // A script in code: `./demo --short`, or a line of a block.
        for part in text.split("./").skip(1).zip(text.split("./")) {
            let (after, before) = part;
            let starts = before.chars().next_back().is_none_or(|c| c.is_whitespace() || "`(\"'".contains(c));
            let name: String = after.chars().take_while(|c| c.is_ascii_alphanumeric() || "._-/".contains(*c)).collect();
            let name = name.trim_end_matches(['.', '/']);
            if starts && !name.is_empty() {
                // At the top, or beside the page.
                let there = root().join(name).exists() || page.with_file_name(name).exists();
                ensure!(there, "{} names ./{name}, which is not there", page.display());
            }
        }
    }
    Ok(())
}

/// Returns the texts that a pattern such as `crates/{a,b}/src` stands for.
fn alternatives(pattern: &str) -> Vec<String> {
    match pattern.split_once('{').and_then(|(start, rest)| Some((start, rest.split_once('}')?))) {
        Some((start, (list, end))) => list.split(',').map(|part| format!("{start}{part}{end}")).collect(),
        None => vec![pattern.to_owned()],
    }
}

/// Returns whether a span of code is a path that begins with a folder of the sources in `tree`.
fn is_path_of_sources(tree: &Path, span: &str) -> bool {
    let Some((first, _)) = span.split_once('/') else { return false };
    let is_generated = first == BUILT || INSTALLED.contains(&first);
    !span.contains(' ') && !first.is_empty() && !is_generated && tree.join(first).is_dir()
}

#[test]
fn every_path_that_a_page_names_exists() -> Result<()> {
    let mut wrong = Vec::new();
    let mut count = 0;
    for page in pages()? {
        for span in spans(&read(&page)?) {
            if !is_path_of_sources(&root(), &span) {
                continue;
            }
            count += 1;
            let missing = alternatives(&span).into_iter().filter(|path| {
                let path = root().join(path);
                !path.exists() && !path.with_extension("rs").exists()
            });
            wrong.extend(missing.map(|path| format!("{}: {path}", page.display())));
        }
    }
    ensure!(wrong.is_empty(), "paths that do not exist:\n{}", wrong.join("\n"));
    ensure!(count > 20, "only {count} paths were found");
    Ok(())
}

#[test]
fn every_page_that_the_sources_and_alerts_name_exists() -> Result<()> {
    let mut wrong = Vec::new();
    let mut count = 0;
    let sources = [
        ("crates", "rs"),
        ("crates/admin", "js"),
        ("crates/admin", "html"),
        ("integration", "rs"),
        ("clients/python/src", "py"),
        ("clients/typescript/src", "ts"),
        ("clients/go", "go"),
        ("deploy", "yml"),
        ("deploy", "yaml"),
        ("deploy", "json"),
        ("deploy", "service"),
        (".github", "yml"),
    ];
    for (folder, extension) in sources {
        for file in files(&root().join(folder), extension)? {
            for rest in read(&file)?.split("docs/").skip(1) {
                let end = rest.find(|c: char| !(c.is_ascii_alphanumeric() || "-_/.#".contains(c)));
                let (name, anchor) = rest[..end.unwrap_or(rest.len())].split_once(".md").unwrap_or_default();
                if name.is_empty() {
                    continue;
                }
                count += 1;
                let page = root().join("docs").join(format!("{name}.md"));
                let anchor = anchor.trim_end_matches('.').strip_prefix('#');
                let there = page.exists()
                    && anchor.map_or(Ok(true), |anchor| read(&page).map(|page| anchors(&page).contains(anchor)))?;
                if !there {
                    wrong.push(format!("{}: docs/{name}.md{}", file.display(), anchor.unwrap_or_default()));
                }
            }
        }
    }
    ensure!(wrong.is_empty(), "pages that do not exist:\n{}", wrong.join("\n"));
    ensure!(count > 15, "only {count} names were found");
    Ok(())
}

#[test]
fn scripts_can_be_run() -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    for file in [
        "demo",
        "test",
        "tools.sh",
        ".ci/run",
        ".ci/cache",
        ".ci/dependencies",
        "deploy/check",
        "deploy/libraries",
        "deploy/materials",
        "deploy/program",
        "deploy/release",
        "deploy/site",
    ] {
        let mode = std::fs::metadata(root().join(file))?.permissions().mode();
        // The rights of other users depend on the umask of the one who cloned.
        ensure!(mode & 0o100 != 0, "{file} has the mode {mode:o}");
        ensure!(read(&root().join(file))?.starts_with("#!"), "{file} does not say what runs it");
    }
    Ok(())
}

#[test]
fn broken_pages_are_found() {
    let page = "# A title, or `two`\n\nSee [a](b.md#c) and `code` and [x](https://y).\n```sh\n[no](link)\n```\n## A title, or two\n";
    assert_eq!(links(&prose(page)), ["b.md#c", "https://y"]);
    assert_eq!(spans("a `b` c `d`"), ["b", "d"]);
    assert_eq!(alternatives("a/{b,c}/d"), ["a/b/d", "a/c/d"]);
    assert!(anchors("```sh\n# a comment\n```\n").is_empty());
    assert!(anchors(page).contains("a-title-or-two") && anchors(page).contains("a-title-or-two-1"));
}

#[test]
fn what_builds_and_installers_leave_in_a_clone_is_not_checked() -> Result<()> {
    let tree = std::env::temp_dir().join(format!("waljet-clone-{}", std::process::id()));
    for folder in ["target", ".venv", "examples/shop", "examples/shop/node_modules"] {
        std::fs::create_dir_all(tree.join(folder))?;
        std::fs::write(tree.join(folder).join("page.md"), "")?;
    }
    let pages = files(&tree.join("examples"), "md");
    let are_checked = ["examples/missing", "target/missing", ".venv/bin"].map(|span| is_path_of_sources(&tree, span));
    std::fs::remove_dir_all(&tree)?;
    assert_eq!(pages?, [tree.join("examples/shop/page.md")]);
    assert_eq!(are_checked, [true, false, false]);
    Ok(())
}
