//! Which tests each group runs, as filters of nextest. A test's class is the name of a module in its path; tests/README.md lists them.

use crate::nextest::SLOW;
use crate::workspace::{Package, Workspace};

/// Crates that are not shipped, and whose tests take long to compile.
const SECOND_STAGE: [&str; 6] =
    ["skep-bench", "skep-operator", "xtask", "xtask-base", "xtask-start", "xtask-tools"];

/// Cargo's arguments that select the programs with the tests of the first stage: those of libraries and programs, and that of clusters.
pub(super) fn first_stage(workspace: &Workspace) -> Vec<String> {
    let mut arguments = Vec::from(["--workspace", "--lib", "--test=clusters"].map(str::to_owned));
    for Package { name, targets, .. } in &workspace.packages {
        let tested = |kind| targets.iter().filter(move |target| target.test && target.kind.contains(kind));
        if SECOND_STAGE.contains(&name.as_str()) || tested("lib").chain(tested("bin")).count() == 0 {
            arguments.push(format!("--exclude={name}"));
        } else {
            arguments.extend(tested("bin").map(|program| format!("--bin={}", program.name)));
        }
    }
    arguments
}

/// The tests of single crates.
pub(super) const OF_CRATES: &str =
    "not package(skep-tests) and not package(skep-operator) and not (package(skep-dataplane) and kind(test))";
/// The tests of the eBPF programs.
const BPF: &str = "package(skep-dataplane) and kind(test)";
/// The tests that start nodes.
const WITH_NODES: &str =
    "(package(skep-tests) or package(skep-operator)) and kind(test) and not test(/(^|::)api::/)";

/// A set of tests. Together, the sets have each test once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tests {
    Unit,
    Smoke,
    Alone,
    Integration,
    Bpf,
    Api,
    E2e,
    Slow,
}

impl Tests {
    /// The filter in the two stages.
    pub(super) fn filter(self) -> String {
        let unit = format!("not kind(test) and not package(/^({})$/)", SECOND_STAGE.join("|"));
        let (smoke, alone) = ("test(/(^|::)smoke::/)", "test(/(^|::)alone::/)");
        let part = match self {
            Tests::Slow => return SLOW.to_owned(),
            Tests::Unit => unit,
            Tests::Integration => format!("not ({unit})"),
            Tests::Smoke => smoke.to_owned(),
            Tests::Alone => format!("{alone} and not {smoke}"),
            Tests::E2e => format!("not {alone} and not {smoke}"),
            Tests::Bpf | Tests::Api => "all()".to_owned(),
        };
        format!("({}) and {part} and not {SLOW}", self.family())
    }

    /// The tests that need the same programs. With `--long`, one group runs them all.
    pub(super) fn family(self) -> String {
        match self {
            Tests::Unit | Tests::Integration => OF_CRATES.to_owned(),
            Tests::Bpf => BPF.to_owned(),
            Tests::Api => format!("(package(skep-tests) or package(skep-operator)) and not ({WITH_NODES})"),
            Tests::Smoke | Tests::Alone | Tests::E2e => WITH_NODES.to_owned(),
            Tests::Slow => SLOW.to_owned(),
        }
    }

    /// Whether the first stage runs them.
    pub(super) const fn is_first(self) -> bool {
        matches!(self, Tests::Unit | Tests::Smoke)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::layout::Layout;
    use crate::nextest::{CLUSTERS, SLOTS};
    use crate::workspace::{Target, Workspace};

    #[test]
    fn nextest_runs_as_many_clusters_and_tests_as_the_gate_expects() {
        let text = fs::read_to_string(Layout::find().root.join(".config/nextest.toml")).unwrap();
        let configuration: toml::Table = toml::from_str(&text).unwrap();
        assert_eq!(configuration["test-groups"]["machine"]["max-threads"].as_integer(), Some(1));
        let groups = configuration["test-groups"].as_table().unwrap().values();
        let clusters: i64 = groups.map(|group| group["max-threads"].as_integer().unwrap()).sum();
        assert_eq!(u64::try_from(clusters), Ok(CLUSTERS));
        let slots = configuration["profile"]["default"]["threads-required"].as_integer().unwrap();
        assert_eq!(usize::try_from(slots), Ok(SLOTS));
    }

    /// `test = false` in a manifest saves the compilation of a test program, and would silence its tests.
    #[test]
    fn targets_that_are_not_compiled_as_tests_have_none() {
        let workspace = Workspace::read(&Layout::find()).unwrap();
        let targets = workspace.packages.iter().flat_map(|package| &package.targets);
        let mut checked = 0;
        let is_program = |target: &&Target| target.kind.contains("bin") || target.kind.contains("lib");
        for Target { src_path: main, .. } in targets.filter(is_program).filter(|target| !target.test) {
            let source = fs::read_to_string(main).unwrap();
            let modules = source.lines().filter_map(|line| {
                let name = line.trim_start_matches("pub ").strip_prefix("mod ")?.strip_suffix(';')?;
                Some(main.with_file_name(format!("{name}.rs")))
            });
            for file in modules.chain([main.to_owned()]) {
                let has_tests = match fs::read_to_string(&file) {
                    Ok(source) => source.contains("#[test]"),
                    Err(_) => fs::read_dir(file.with_extension(""))
                        .unwrap()
                        .any(|child| fs::read_to_string(child.unwrap().path()).unwrap().contains("#[test]")),
                };
                assert!(!has_tests, "{}", file.display());
                checked += 1;
            }
        }
        assert!(checked > 20, "{checked}");
    }
}
