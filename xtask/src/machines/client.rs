//! A program, such as Kubernetes' suite, uses a new cluster on a machine. Debian's kernel has drivers that the host's kernel may lack.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{INIT, INSTALL, PATIENCE};
use super::table::SUITES;
use super::{check, ensure_host, files_tree, into_disk, run};
use crate::architecture::Architecture;
use crate::file;
use crate::layout::Layout;

/// The machine's folder with the program and kubectl.
pub(crate) const FILES: &str = "/test";
/// The machine's folder for the files that the program writes.
pub(crate) const RESULTS: &str = "/kept";
/// The administrator's kubeconfig on the machine.
pub(crate) const KUBECONFIG: &str = "/etc/kubernetes/admin.conf";

/// A program and what it needs.
pub(crate) struct Client<'a> {
    /// Its file on the host.
    pub(crate) program: &'a Path,
    /// Its command on the machine. The exit code is ignored, so the caller has to read the results.
    pub(crate) command: Command,
    /// The archives of the images that its pods use.
    pub(crate) images: &'a [PathBuf],
    /// The name of the file in [`RESULTS`] for its output.
    pub(crate) log: &'a str,
    /// The time after which it exits by itself.
    pub(crate) minutes: u32,
}

impl Client<'_> {
    /// Runs the program beside the unoptimized package, and copies its results and the machine's logs to `results`.
    pub(crate) fn run(&self, layout: &Layout, results: &Path) -> Result<()> {
        ensure_host()?;
        let tree = files_tree(layout, false, Architecture::HOST, &[self.program])?;
        fs::write(tree.join("command"), words(&self.command))?;
        fs::create_dir(tree.join("images"))?;
        for (number, archive) in self.images.iter().enumerate() {
            file::copy(archive, &tree.join(format!("images/{number}.tar")))?;
        }
        let image = Image::ensure(layout, &SUITES[0])?;
        let mut machine = Machine::start(layout, &image, "client", None, &into_disk(&tree)?)?;
        for step in [INSTALL, PATIENCE, INIT, check("import", "importing the images", 120)] {
            run(&mut machine, &step, &[])?;
        }
        run(&mut machine, &check("client", "running the tests", u64::from(self.minutes) * 60), &[self.log])?;
        machine.fetch_logs(results)?;
        machine.discard()
    }
}

/// The variables, the program and the arguments of a command, as input for `xargs --null env`.
fn words(command: &Command) -> Vec<u8> {
    let variables =
        command.get_envs().filter_map(|(name, value)| Some([name.as_bytes(), value?.as_bytes()].join(&b'=')));
    let line = [command.get_program()].into_iter().chain(command.get_args());
    let words = variables.chain(line.map(|word| word.as_bytes().to_vec()));
    words.flat_map(|word| word.into_iter().chain([0])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::{command, text};

    #[test]
    fn a_command_keeps_its_arguments_and_variables() {
        let mut sent = command("sh");
        sent.env("NAME", "a b").args(["-c", r#"printf '<%s>' "$NAME" "$@""#, "sh"]);
        sent.args([r"\[sig-node\] .*|$(id)", "'\n", ""]);
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, words(&sent)).unwrap();
        let output = text(command("xargs").args(["--null", "--arg-file"]).arg(file.path()).arg("env"));
        assert_eq!(output.unwrap(), "<a b><\\[sig-node\\] .*|$(id)><'\n><>");
    }
}
