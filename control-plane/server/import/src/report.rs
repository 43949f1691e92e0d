//! What an import has found, for people.

use skep_views::Header;
use std::collections::BTreeMap;
use std::fmt;

/// Number of objects that a finding names.
const NAMED: usize = 10;

/// The objects to which a finding applies.
#[derive(Debug, Default)]
struct Objects {
    first: Vec<String>,
    count: usize,
    /// The sum of the hashes of their names, except those of pods, which come and go.
    hashes: u32,
}

/// What an import has found.
#[derive(Debug, Default)]
pub struct Report {
    /// Version of the old cluster.
    pub(crate) version: String,
    pub(crate) kept: usize,
    pub(crate) left_out: usize,
    /// Settings of the new cluster.
    pub(crate) settings: BTreeMap<&'static str, String>,
    /// The codes of the problems that the user has accepted.
    pub(crate) accepted: Vec<String>,
    problems: BTreeMap<String, Objects>,
    changes: BTreeMap<String, Objects>,
}

/// How the report calls an object.
pub(crate) fn name_of(object: &Header) -> String {
    match [&*object.kind, &object.metadata.namespace, &object.metadata.name] {
        [kind, "", name] => format!("{kind} {name}"),
        [kind, namespace, name] => format!("{kind} {namespace}/{name}"),
    }
}

fn add(findings: &mut BTreeMap<String, Objects>, text: &str, object: &str) {
    let objects = findings.entry(text.to_owned()).or_default();
    if object.is_empty() || objects.first.iter().any(|known| known == object) {
        return;
    }
    objects.count += 1;
    if !object.starts_with("Pod ") {
        objects.hashes = objects.hashes.wrapping_add(hash(object));
    }
    if objects.first.len() < NAMED {
        objects.first.push(object.to_owned());
    }
}

/// FNV-1a.
fn hash(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// The name by which a problem is accepted. It changes if the problem affects other objects.
fn code(text: &str, objects: &Objects) -> String {
    format!("{:06x}", hash(&format!("{} {text}", objects.hashes)) >> 8)
}

impl Report {
    /// Whether anything would not work on Skep, and was not accepted.
    pub fn has_problems(&self) -> bool {
        self.problems.iter().any(|(text, objects)| !self.accepted.contains(&code(text, objects)))
    }

    /// Something that would not work, with its remedy.
    pub(crate) fn problem(&mut self, text: &str, object: &str) {
        add(&mut self.problems, text, object);
    }

    /// Something that works in another way.
    pub(crate) fn change(&mut self, text: &str, object: &str) {
        add(&mut self.changes, text, object);
    }
}

/// Writes an item of a list in 80 columns. Its words may be from the old cluster, so they get no control of the terminal.
///
/// # Errors
/// Those of `out`.
pub fn item(out: &mut impl fmt::Write, mark: &str, text: &str) -> fmt::Result {
    let mut column = mark.len();
    out.write_str(mark)?;
    for word in text.split_whitespace() {
        let length = word.chars().count() + 1;
        if column + length > 80 && column > mark.len() {
            column = mark.len();
            write!(out, "\n{:column$}", "")?;
        }
        write!(out, " {}", word.replace(char::is_control, "?"))?;
        column += length;
    }
    writeln!(out)
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { version, kept, left_out, .. } = self;
        writeln!(
            out,
            "Kubernetes {}: {kept} objects are kept, {left_out} are left out.",
            version.escape_default()
        )?;
        writeln!(out, "\nSETTINGS OF THE NEW CLUSTER")?;
        self.settings.iter().try_for_each(|(name, value)| item(out, "-", &format!("{name}: {value}")))?;
        for (title, findings) in [("CHANGES", &self.changes), ("PROBLEMS", &self.problems)] {
            if !findings.is_empty() {
                writeln!(out, "\n{title}")?;
            }
            for (text, objects @ Objects { first, count, .. }) in findings {
                let code = code(text, objects);
                match (title, self.accepted.contains(&code)) {
                    ("CHANGES", _) => item(out, "-", text),
                    (_, true) => item(out, "-", &format!("[{code}, accepted] {text}")),
                    (_, false) => item(out, "-", &format!("[{code}] {text}")),
                }?;
                first.iter().try_for_each(|object| item(out, "   ", object))?;
                if *count > first.len() {
                    writeln!(out, "    and {} more", count - first.len())?;
                }
            }
        }
        if self.problems.is_empty() { writeln!(out, "\nNo problem was found.") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acceptance_covers_only_the_objects_that_were_listed() {
        let mut report = Report::default();
        report.problem("nothing enforces it", "CiliumNetworkPolicy a/one");
        report.accepted = report.problems.iter().map(|(text, objects)| code(text, objects)).collect();
        assert!(!report.has_problems());
        report.problem("nothing enforces it", "CiliumNetworkPolicy a/two");
        assert!(report.has_problems());
    }
}
