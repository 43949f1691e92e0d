//! Prints what a container sees, for comparisons of nodes. The variable `STEPS` has a list of [`Step`]s in JSON.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use signal_hook::consts::SIGTERM;
use signal_hook::iterator::Signals;

/// The variable with the steps.
pub const VARIABLE: &str = "STEPS";
/// The line that [`Step::Stay`] prints.
pub const STAYING: &str = "staying";

/// One thing that the program does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Prints the arguments, variables, users and names of the process.
    Process,
    /// Prints a file, or a directory with all that is in it.
    Tree(String),
    /// Appends a text to a file so many times, and prints why if that fails.
    Write(String, usize, String),
    /// Prints a text so many times.
    Out(usize, String),
    /// As [`Step::Out`], to the standard error.
    Err(usize, String),
    /// Waits until a file exists.
    Await(String),
    /// Waits until a volume with content from the API has only one version of it.
    AwaitUpdate(String),
    /// Writes into the first file which of the others exist.
    Note(String, Vec<String>),
    /// Creates a file and exits with a code, unless the file exists.
    FailOnce(String, u8),
    /// Prints [`STAYING`], creates a file, and waits for SIGTERM.
    Stay(String),
    /// Exits with a code.
    Exit(u8),
}

/// Runs the steps in [`VARIABLE`]; returns the exit code.
///
/// # Errors
/// When the variable is malformed, and I/O errors.
pub fn run() -> io::Result<u8> {
    let code = steps()?;
    // containerd 1.6 drops the output that it has not read when a container exits.
    std::thread::sleep(Duration::from_millis(500));
    Ok(code)
}

fn steps() -> io::Result<u8> {
    let mut signals = Signals::new([SIGTERM])?;
    let steps: Vec<Step> = serde_json::from_str(&std::env::var(VARIABLE).unwrap_or_default())?;
    for step in steps {
        match step {
            Step::Process => process()?,
            Step::Tree(path) => {
                println!("mount {path} {}", access(&path)?);
                tree(Path::new(&path));
            }
            Step::Write(path, count, text) => {
                let file = fs::OpenOptions::new().create(true).append(true).open(&path);
                if let Err(error) = file.and_then(|mut file| file.write_all(text.repeat(count).as_bytes())) {
                    println!("write {path} {:?}", error.kind());
                }
            }
            Step::Out(count, text) => {
                io::stdout().write_all(text.repeat(count).as_bytes())?;
                io::stdout().flush()?;
            }
            Step::Err(count, text) => io::stderr().write_all(text.repeat(count).as_bytes())?,
            Step::Await(path) => until(|| Path::new(&path).exists()),
            Step::AwaitUpdate(volume) => until(|| {
                let is_hidden = |path: &&PathBuf| path.to_string_lossy().contains("/..");
                // The link `..data` and its directory.
                entries(Path::new(&volume)).is_ok_and(|all| all.iter().filter(is_hidden).count() == 2)
            }),
            Step::Note(path, mut files) => {
                files.retain(|file| Path::new(file).exists());
                fs::write(path, files.join(" "))?;
            }
            Step::FailOnce(path, code) => {
                if fs::File::create_new(path).is_ok() {
                    return Ok(code);
                }
            }
            Step::Stay(path) => {
                println!("{STAYING}");
                fs::write(path, "")?;
                signals.forever().next();
            }
            Step::Exit(code) => return Ok(code),
        }
    }
    Ok(0)
}

fn until(holds: impl Fn() -> bool) {
    while !holds() {
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn process() -> io::Result<()> {
    println!("arguments {:?}", Vec::from_iter(std::env::args_os()));
    for (name, value) in std::env::vars_os().filter(|(name, _)| name != VARIABLE) {
        println!("variable {} {value:?}", name.to_string_lossy());
    }
    let status = fs::read_to_string("/proc/self/status")?;
    let is_wanted =
        |line: &&str| ["Uid", "Gid", "Groups", "CapBnd", "NoNewPrivs"].iter().any(|n| line.starts_with(n));
    println!(
        "process {}",
        Vec::from_iter(status.lines().filter(is_wanted).flat_map(str::split_whitespace)).join(" ")
    );
    let (directory, is_first) = (std::env::current_dir()?, std::process::id() == 1);
    println!(
        "place {directory:?} host={:?} first={is_first} root={}",
        crate::shell::hostname(),
        access("/")?
    );
    Ok(())
}

/// `ro` or `rw`, as the last mount at this path is.
fn access(path: &str) -> io::Result<String> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let options = mounts.lines().rev().find_map(|line| {
        let mut fields = line.split(' ').skip(4);
        fields.next().filter(|point| *point == path).and(fields.next())
    });
    Ok(options.and_then(|options| options.split(',').next()).unwrap_or("none").to_owned())
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

fn tree(path: &Path) {
    let mut below = Vec::new();
    let described = fs::symlink_metadata(path).map(|meta| {
        let content = if meta.is_symlink() {
            fs::read_link(path).map(|target| format!("-> {}", target.display()))
        } else if meta.is_dir() {
            entries(path).map(|found| below = found).map(|()| "directory".to_owned())
        } else {
            fs::read(path).map(|bytes| format!("\"{}\"", bytes.escape_ascii()))
        };
        let content = content.unwrap_or_else(|error| format!("{:?}", error.kind()));
        format!("{:o} {}:{} {content}", meta.mode() & 0o7777, meta.uid(), meta.gid())
    });
    println!("file {} {}", path.display(), described.unwrap_or_else(|error| format!("{:?}", error.kind())));
    below.iter().for_each(|path| tree(path));
}
