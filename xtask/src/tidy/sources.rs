//! Rules for source text: sizes of files, I/O in pure code, names of kinds in generic code, vague names of types.

use super::{Fault, Source};

/// Maximum number of lines of a file.
const MAX_LINES: usize = 800;

/// Names of modules that are pure: they use no clock, runtime or I/O. Others say so in their documentation ([`declares`]).
const PURE_MODULES: &[&str] = &["core", "model", "plan"];

/// Texts that pure code must not contain.
const IMPURE: &[&str] = &[
    "SystemTime::now",
    "Instant::now",
    "Timestamp::now",
    "Zoned::now",
    "tokio::",
    "std::fs::",
    "std::net::Tcp",
    "thread::sleep",
];

/// Names of kinds and resources that generic code, which is the same for all kinds, must not contain.
const KINDS: &[&str] = &[
    "Pod",
    "pods",
    "Deployment",
    "deployments",
    "ReplicaSet",
    "replicasets",
    "Service",
    "services",
    "Node",
    "nodes",
    "ConfigMap",
    "configmaps",
    "Secret",
    "secrets",
    "EndpointSlice",
    "endpointslices",
    "Endpoints",
    "endpoints",
    "Event",
    "events",
    "Lease",
    "leases",
    "ServiceAccount",
    "serviceaccounts",
];

/// Names that types must not have, because they do not say what the type is.
const VAGUE_TYPES: &[&str] =
    &["Acted", "House", "Judged", "Made", "Place", "Said", "Seen", "Shown", "Told", "Wanted", "Way"];

/// Checks all Rust files.
#[must_use]
pub fn check(files: &[Source]) -> Vec<Fault> {
    let files = || files.iter().filter(|file| file.path.ends_with(".rs"));
    let scopes =
        |property| files().filter(|file| declares(&file.text, property)).map(scope).collect::<Vec<_>>();
    let (pure, generic) = (scopes("Pure"), scopes("Generic"));
    let check = |file: &Source| {
        let is_within = |scopes: &[&str]| scopes.iter().any(|scope| file.path.starts_with(scope));
        let is_named = modules(&file.path).any(|name| PURE_MODULES.contains(&name));
        check_file(file, is_named || is_within(&pure), is_within(&generic))
    };
    files().flat_map(check).collect()
}

/// Whether the documentation of a module has a sentence that begins with the property and a colon, such as `Pure: no clock or I/O.`
fn declares(text: &str, property: &str) -> bool {
    let lines = text.lines().map_while(|line| line.strip_prefix("//!"));
    lines.flat_map(str::split_whitespace).any(|word| word.strip_suffix(':') == Some(property))
}

/// The prefix of the paths of a module and its children.
fn scope(file: &Source) -> &str {
    ["mod.rs", "lib.rs"].iter().find_map(|name| file.path.strip_suffix(name)).unwrap_or(&file.path)
}

/// The names of the modules in the path of a file below `src`.
fn modules(path: &str) -> impl Iterator<Item = &str> {
    let within = path.rsplit_once("/src/").map_or("", |(_, within)| within);
    within.trim_end_matches(".rs").split('/')
}

/// Whether a file has only tests and what they need.
pub(super) fn is_test(path: &str) -> bool {
    !path.contains("/src/")
        || modules(path).any(|name| name.ends_with("tests") || ["simulation", "testing"].contains(&name))
}

fn check_file(file: &Source, pure: bool, generic: bool) -> Vec<Fault> {
    let mut faults = Vec::new();
    let lines = file.text.lines().count();
    if lines > MAX_LINES {
        faults.push(Fault {
            at: file.path.clone(),
            what: format!("{lines} lines, but at most {MAX_LINES} are allowed: split the file"),
        });
    }
    for (index, line) in file.text.lines().enumerate() {
        if let Some(name) = declared_type(line).filter(|name| VAGUE_TYPES.contains(name)) {
            let what = format!("the type `{name}` has a vague name: use a noun that says what it is");
            faults.push(Fault { at: format!("{}:{}", file.path, index + 1), what });
        }
    }
    if !(pure || generic) || is_test(&file.path) {
        return faults;
    }
    for (number, line) in product_lines(&file.text) {
        let fault = |what: String| Fault { at: format!("{}:{number}", file.path), what };
        if pure && let Some(word) = IMPURE.iter().find(|word| line.contains(**word)) {
            faults.push(fault(format!("{word} in pure code")));
        }
        if generic && let Some(kind) = KINDS.iter().find(|kind| line.contains(&format!("\"{kind}\""))) {
            faults.push(fault(format!("\"{kind}\" in generic code")));
        }
    }
    faults
}

/// The name of the type that a line declares.
fn declared_type(line: &str) -> Option<&str> {
    // Visibility, such as `pub(in crate::a)`.
    let is_visibility = |word: &&str| word.starts_with("pub") || word.ends_with(')');
    let mut words = line.split_whitespace().skip_while(is_visibility);
    let keyword = words.next()?;
    let is_type = ["enum", "struct", "trait", "type", "union"].contains(&keyword);
    is_type.then(|| words.next()?.split(|c: char| !c.is_alphanumeric()).next()).flatten()
}

/// Lines of a file with their numbers, without comments and the tests at its end.
pub(super) fn product_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_inline =
        |rest: &str| rest.lines().nth(1).is_some_and(|line| line.contains("mod ") && line.ends_with('{'));
    let mut markers = text.match_indices("#[cfg(test)]\n").map(|(at, _)| at);
    let end = markers.find(|at| is_inline(&text[*at..])).unwrap_or(text.len());
    let lines = text[..end].lines().enumerate();
    lines.map(|(index, line)| (index + 1, line.split("//").next().unwrap_or(line)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::source;

    #[test]
    fn clock_in_pure_code_is_reported_with_its_line() {
        let text = "//! Uses no tokio::time.\nfn f() {\n    let now = Instant::now();\n}\n\n#[cfg(test)]\nmod tests {\n    use tokio::x;\n}\n";
        let root = source("a/src/lib.rs", "//! Objects. Pure: no I/O.\n");
        let faults = |path: &str| {
            check(&[root.clone(), source(path, text)]).into_iter().map(|fault| fault.at).collect::<Vec<_>>()
        };
        for path in ["a/src/b/c.rs", "b/src/plan.rs", "b/src/c/core/d.rs"] {
            assert_eq!(faults(path), [format!("{path}:3")]);
        }
        for path in ["a/src/tests.rs", "a/tests/b.rs", "b/src/main.rs", "b/src/planner.rs", "core/src/b.rs"] {
            assert_eq!(faults(path), [""; 0], "{path}");
        }
    }

    #[test]
    fn code_after_the_declaration_of_a_file_of_tests_is_checked() {
        let text = "#[cfg(test)]\nmod tests;\n\nuse tokio::time;\n";
        assert_eq!(check(&[source("a/src/plan/mod.rs", text)]).len(), 1);
    }

    #[test]
    fn kind_in_generic_code_is_reported() {
        let text = "//! Generic: names no kind.\nif resource == \"pods\" {}\nlet x = \"podsy\";\n";
        let faults = check(&[source("a/src/get.rs", text), source("a/src/other.rs", "\"pods\"")]);
        assert_eq!(faults.len(), 1);
        assert!(faults[0].what.contains("pods"));
    }

    #[test]
    fn vague_names_of_types_are_reported() {
        let text = "struct Told;\npub(crate) enum Way<'a> {\n    Place,\n}\npub(in crate::a) type Seen = u8;\n\
                    /// struct Made\nstruct Wayland;\nfn made(place: Place) {}\n";
        let faults = check(&[source("node-agent/agent/src/a.rs", text)]);
        let lines: Vec<&str> = faults.iter().map(|fault| fault.at.as_str()).collect();
        assert_eq!(
            lines,
            ["node-agent/agent/src/a.rs:1", "node-agent/agent/src/a.rs:2", "node-agent/agent/src/a.rs:5"]
        );
        assert!(faults[1].what.contains("`Way`"));
    }

    #[test]
    fn too_long_files_are_reported() {
        assert_eq!(check(&[source("x.rs", &"\n".repeat(MAX_LINES))]), []);
        assert_eq!(check(&[source("x.rs", &"\n".repeat(MAX_LINES + 1))]).len(), 1);
    }
}
