//! The verifier's statistics of each program on each kernel. They are recorded in `ebpf/verifier.tsv`, so that growth is noticed
//! before a kernel rejects a program.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use skep_dataplane::trial::Trial;

use crate::layout::Layout;

/// The command that records the statistics.
pub const COMMAND: &str = "cargo xtask test kernels --record";

const HEAD: &str = "# Statistics of the verifier for each kernel and program: instructions processed, over all paths, and bytes of BPF code.\n\
# Written by `cargo xtask test kernels --record`.\n\
# kernel\tprogram\tinstructions\tbytes\n";

/// Statistics of a program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Instructions that the verifier processed, over all paths.
    pub instructions: u32,
    /// Bytes of BPF code after the verifier's rewriting.
    pub bytes: u32,
}

/// Statistics of a kernel, by program.
pub type Counts = BTreeMap<String, Count>;

/// All recorded statistics, by kernel release.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    kernels: BTreeMap<String, Counts>,
}

fn file(layout: &Layout) -> PathBuf {
    layout.root.join("ebpf/verifier.tsv")
}

/// Major and minor version of a release.
fn series(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

impl Ledger {
    /// Reads the file of the checkout.
    ///
    /// # Errors
    /// When it cannot be read or a line is malformed.
    pub fn read(layout: &Layout) -> Result<Self> {
        let file = file(layout);
        let text = fs::read_to_string(&file).with_context(|| format!("{}", file.display()))?;
        Self::parse(&text).with_context(|| format!("{}", file.display()))
    }

    fn parse(text: &str) -> Result<Self> {
        let mut kernels: BTreeMap<String, Counts> = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let fields: Vec<&str> = line.split('\t').collect();
            let [kernel, program, instructions, bytes] = fields.as_slice() else {
                bail!("{line:?} does not have four fields");
            };
            let count = Count { instructions: instructions.parse()?, bytes: bytes.parse()? };
            kernels.entry((*kernel).to_owned()).or_default().insert((*program).to_owned(), count);
        }
        Ok(Self { kernels })
    }

    /// Writes the file of the checkout.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self, layout: &Layout) -> Result<()> {
        let file = file(layout);
        fs::write(&file, self.render()).with_context(|| format!("{}", file.display()))
    }

    fn render(&self) -> String {
        let mut kernels: Vec<_> = self.kernels.iter().collect();
        kernels.sort_by_key(|(release, _)| (series(release), release.to_owned()));
        let mut text = HEAD.to_owned();
        for (release, counts) in kernels {
            for (program, Count { instructions, bytes }) in counts {
                let _ = writeln!(text, "{release}\t{program}\t{instructions}\t{bytes}");
            }
        }
        text
    }

    /// Records a kernel's statistics, and removes those of other releases with the same major and minor version.
    pub fn record(&mut self, release: &str, counts: Counts) {
        self.kernels.retain(|known, _| series(known) != series(release));
        self.kernels.insert(release.to_owned(), counts);
    }

    /// The statistics of a release, or of another one with the same major and minor version, whose verifier hardly differs.
    #[must_use]
    pub fn of(&self, release: &str) -> Option<(&str, &Counts)> {
        let like = |known: &&String| series(known) == series(release);
        let exact = self.kernels.get_key_value(release);
        let (known, counts) = exact.or_else(|| self.kernels.iter().find(|(known, _)| like(known)))?;
        Some((known, counts))
    }

    /// Programs that have grown, are not recorded, or no longer exist. For a kernel version without statistics, the bytes of code are
    /// compared with those of the newest version, because they hardly depend on the kernel.
    #[must_use]
    pub fn faults(&self, release: &str, counts: &Counts) -> Vec<String> {
        let newest = self.kernels.iter().max_by_key(|(known, _)| series(known));
        let newest = newest.map(|(known, counts)| (known.as_str(), counts));
        let compared = self.of(release).or(newest);
        compared.map(|recorded| differences((release, counts), recorded)).unwrap_or_default()
    }
}

/// The faults of one kernel's statistics against recorded ones. Instructions are compared only within a kernel version.
fn differences((release, counts): (&str, &Counts), (known, recorded): (&str, &Counts)) -> Vec<String> {
    let mut faults = Vec::new();
    for (program, now) in counts {
        let Some(then) = recorded.get(program) else {
            faults.push(format!("{program} is not recorded for {known}"));
            continue;
        };
        let mut compare = |what: &str, now: u32, then: u32| {
            if now > allowed(then) {
                faults.push(format!(
                    "{program} has {now} {what} on {release}, but {then} are recorded for {known}"
                ));
            }
        };
        if series(release) == series(known) {
            compare("instructions for the verifier", now.instructions, then.instructions);
        }
        compare("bytes of code", now.bytes, then.bytes);
    }
    for program in recorded.keys().filter(|program| !counts.contains_key(*program)) {
        faults.push(format!("{program} is recorded for {known}, but does not exist"));
    }
    faults
}

/// Largest number that does not count as growth. Different compiler versions differ by less.
fn allowed(recorded: u32) -> u32 {
    recorded + (recorded / 20).max(64)
}

/// Reports the differences.
///
/// # Errors
/// When there are any, with the remedy.
pub fn ensure_no_faults(faults: &[String]) -> Result<()> {
    if faults.is_empty() {
        return Ok(());
    }
    bail!(
        "{}\nIf this is intended, run `{COMMAND}` and commit ebpf/verifier.tsv with the change.",
        faults.join("\n")
    );
}

/// The running kernel's release and its statistics of the object that was built last.
///
/// # Errors
/// When it rejects a program.
pub fn running(layout: &Layout) -> Result<(String, Counts)> {
    let release = crate::kernel::sysctl("kernel/osrelease")?;
    let trial = Trial::load(&layout.bin().join("skep-ebpf.o"), None)?;
    let counts = trial
        .verified()
        .iter()
        .map(|one| (one.name.clone(), Count { instructions: one.processed, bytes: one.translated_bytes }));
    Ok((release, counts.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(instructions: u32, bytes: u32) -> Counts {
        Counts::from([("skep_to_pod".to_owned(), Count { instructions, bytes })])
    }

    #[test]
    fn file_is_sorted_by_version_and_can_be_read_again() {
        let mut ledger = Ledger::default();
        ledger.record("6.12.117+deb13-cloud-amd64", counts(2000, 700));
        ledger.record("6.1.0-50-cloud-amd64", counts(1000, 700));
        let text = ledger.render();
        assert_eq!(Ledger::parse(&text).unwrap(), ledger);
        assert!(text.find("6.1.0").unwrap() < text.find("6.12").unwrap(), "{text}");
        assert!(Ledger::parse("a\tb\t3\n").is_err());
        ledger.record("6.1.0-51-cloud-amd64", counts(1100, 700));
        assert_eq!(ledger.kernels.len(), 2, "one release for each version");
    }

    #[test]
    fn only_significant_growth_is_reported() {
        let mut ledger = Ledger::default();
        ledger.record("6.1.0-50-cloud-amd64", counts(10_000, 700));
        let faults = |release: &str, counts: &Counts| ledger.faults(release, counts);
        assert!(faults("6.1.0-50-cloud-amd64", &counts(10_500, 764)).is_empty());
        assert_eq!(faults("6.1.0-50-cloud-amd64", &counts(10_501, 765)).len(), 2);
        assert_eq!(faults("6.1.0-52-cloud-amd64", &counts(20_000, 700)).len(), 1, "the same version");
        assert!(faults("6.10.1", &counts(20_000, 700)).is_empty(), "a version without statistics");
        assert_eq!(faults("6.10.1", &counts(20_000, 765)).len(), 1, "its bytes are still compared");
        assert_eq!(faults("6.1.0-50-cloud-amd64", &Counts::new()).len(), 1, "a removed program");
        let message = ensure_no_faults(&faults("6.1.9", &counts(20_000, 700))).unwrap_err().to_string();
        assert!(message.contains("--record") && message.contains("10000"), "{message}");
    }

    #[test]
    fn all_kernels_in_the_file_have_statistics_of_the_same_programs() {
        let ledger = Ledger::read(&Layout::find()).unwrap();
        assert!(ledger.kernels.len() >= crate::kernels::table::KERNELS.len());
        for (release, counts) in &ledger.kernels {
            for (known, recorded) in &ledger.kernels {
                ensure_no_faults(&differences((release, counts), (known, recorded))).unwrap();
            }
        }
    }
}
