//! The top-level modules of a crate import each other in one direction only.

use std::collections::{BTreeMap, BTreeSet};

use super::sources::{is_test, product_lines};
use super::{Fault, Source};

/// The modules that each top-level module of a crate imports.
type Imports<'a> = BTreeMap<&'a str, BTreeSet<String>>;

/// Reports one cycle of each crate that has any. Tests may import everything.
#[must_use]
pub fn check(files: &[Source]) -> Vec<Fault> {
    let mut crates: BTreeMap<&str, (Imports<'_>, BTreeMap<String, String>)> = BTreeMap::new();
    for file in files.iter().filter(|file| !is_test(&file.path)) {
        let Some((folder, within)) = file.path.strip_suffix(".rs").and_then(|path| path.rsplit_once("/src/"))
        else {
            continue;
        };
        let (imports, exported) = crates.entry(folder).or_default();
        let code = product_lines(&file.text).map(|(_, line)| line).collect::<Vec<_>>().join("\n");
        let module: Vec<&str> = within.trim_end_matches("/mod").split('/').collect();
        match module[..] {
            ["lib" | "main"] => exported.extend(root_imports(&code)),
            ["bin", ..] | [] => {}
            [top, ..] => {
                let roots = ["crate::".to_owned(), "super::".repeat(module.len())];
                imports
                    .entry(top)
                    .or_default()
                    .extend(roots.iter().flat_map(|root| names_after(&code, root)));
            }
        }
    }
    let fault = |(folder, (imports, exported)): (&&str, &(Imports<'_>, _))| {
        let cycle = find_cycle(imports, exported)?.join(" -> ");
        let what = format!("modules import each other: {cycle}; move what they share below them");
        Some(Fault { at: (*folder).to_owned(), what })
    };
    crates.iter().filter_map(fault).collect()
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn first_name(text: &str) -> &str {
    text.trim_start().split(|c| !is_in_name(c)).next().unwrap_or_default()
}

/// The names that follow a prefix of paths: `a` in `crate::a::B`, and `a` and `c` in `crate::{a::{B}, c}`.
fn names_after(code: &str, prefix: &str) -> Vec<String> {
    let mut names = Vec::new();
    for (at, _) in
        code.match_indices(prefix).filter(|(at, _)| !code[..*at].ends_with(|c| is_in_name(c) || c == ':'))
    {
        let rest = &code[at + prefix.len()..];
        names.push(first_name(rest));
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => names.push(first_name(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    names.into_iter().map(str::to_owned).collect()
}

/// The names that the root of a crate imports, with the module that each comes from. Other modules find them at the root.
fn root_imports(code: &str) -> impl Iterator<Item = (String, String)> {
    code.split("use ").skip(1).filter_map(|rest| rest.split_once(';')).flat_map(|(tree, _)| {
        let mut names = tree.split(|c| !is_in_name(c)).filter(|name| !["", "crate"].contains(name));
        let module = names.next().unwrap_or_default();
        names.map(move |name| (name.to_owned(), module.to_owned()))
    })
}

/// A path of imports that ends where it begins.
fn find_cycle<'a>(imports: &Imports<'a>, exported: &BTreeMap<String, String>) -> Option<Vec<&'a str>> {
    let module = |name: &String| {
        let known = |name: &String| imports.get_key_value(name.as_str()).map(|(name, _)| *name);
        known(name).or_else(|| known(exported.get(name)?))
    };
    let others = |from: &str, names: &BTreeSet<String>| {
        names.iter().filter_map(module).filter(|to| *to != from).collect()
    };
    let mut left: BTreeMap<&str, Vec<&str>> =
        imports.iter().map(|(from, names)| (*from, others(from, names))).collect();
    // What remains after the removal of all modules without imports leads to a cycle.
    while let Some(leaf) =
        left.iter().find(|(_, to)| to.iter().all(|to| !left.contains_key(to))).map(|(from, _)| *from)
    {
        left.remove(leaf);
    }
    let mut path = vec![*left.keys().next()?];
    loop {
        let next = *left[path.last()?].iter().find(|to| left.contains_key(*to))?;
        let start = path.iter().position(|seen| *seen == next);
        path.push(next);
        if let Some(start) = start {
            return Some(path.split_off(start));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::source;

    /// The cycle in a crate in which `a` imports `b`, and a file has this text.
    fn cycle(path: &str, text: &str) -> Option<String> {
        let files = [
            source("x/src/lib.rs", "mod a;\npub use a::{Other, Thing};\n"),
            source("x/src/a.rs", "use crate::b::B;\n"),
            source("x/src/c.rs", "use crate::a::Thing;\n"),
            source(path, text),
            source("x/src/b/part.rs", "use super::B;\n"),
        ];
        check(&files).pop().map(|fault| fault.what)
    }

    #[test]
    fn every_spelling_of_an_import_closes_a_cycle() {
        for (path, text) in [
            ("x/src/b/mod.rs", "use crate::a::Thing;"),
            ("x/src/b/mod.rs", "use crate::{\n    d::{D, E},\n    a,\n};"),
            ("x/src/b/mod.rs", "fn f() { super::a::g() }"),
            ("x/src/b/deep.rs", "use super::super::a;"),
            ("x/src/b/deep.rs", "use crate::Thing;"),
        ] {
            assert!(cycle(path, text).is_some_and(|what| what.contains("a -> b -> a")), "{text}");
        }
        assert!(
            cycle("x/src/b/mod.rs", "use crate::c;").is_some_and(|what| what.contains("a -> b -> c -> a"))
        );
    }

    #[test]
    fn tests_comments_and_other_modules_of_that_name_close_none() {
        for (path, text) in [
            ("x/src/b/tests.rs", "use crate::a::Thing;"),
            (
                "x/src/b/mod.rs",
                "/// See [`crate::a`].\nfn f() {}\n\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}\n",
            ),
            ("x/src/b/deep.rs", "use super::a;\nuse crate::d::{a, c};"),
            ("y/src/b.rs", "use crate::a;"),
        ] {
            assert_eq!(cycle(path, text), None, "{text}");
        }
    }
}
