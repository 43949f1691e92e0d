//! The script runs with a PATH of its own, on which the package managers only print their arguments. Archives go to `--root`.

use std::os::unix::fs::symlink;
use std::process::Stdio;

use tempfile::TempDir;

use super::*;
use crate::file::update;
use crate::layout::Layout;
use crate::package::signature::tests::Keyring;
use crate::run::{captured, which};

/// The real programs on that PATH.
const PROGRAMS: &str = "base64 cat chmod curl getconf gpgv gzip mktemp rm sha256sum";

/// A signed release on a server, and a Debian machine on x86-64.
struct Trial {
    dir: TempDir,
    keyring: Keyring,
}

impl Trial {
    fn new() -> Self {
        prereq::ensure(&[&[prereq::GPG, prereq::GPGV]]).unwrap();
        let trial = Trial { dir: tempfile::tempdir().unwrap(), keyring: Keyring::new() };
        for folder in ["files", "bin", "tmp", "root", "tree/etc/skep", "tree/usr/bin"] {
            fs::create_dir_all(trial.path(folder)).unwrap();
        }
        for file in ["tree/etc/skep/config.yaml", "tree/usr/bin/skep"] {
            fs::write(trial.path(file), "released").unwrap();
        }
        let mut tar = command("tar");
        tar.current_dir(trial.path("tree")).arg("-czf").arg(trial.file("skep-{}-linux-amd64.tar.gz"));
        captured(tar.args(["etc", "usr"])).unwrap();
        for package in ["skep_{}_amd64.deb", "skep_{}_arm64.deb", "skep-{}-1.aarch64.rpm"] {
            fs::write(trial.file(package), format!("content of {package}\n")).unwrap();
        }
        let url = serve(trial.path("files")).unwrap();
        sign(&Layout::find().root, &trial.path("files"), &url, &trial.keyring.key).unwrap();
        PROGRAMS.split(' ').for_each(|program| trial.add(program));
        trial.fake("id", "echo 0");
        trial.fake("systemctl", "");
        trial.fake("uname", "echo Linux x86_64");
        trial.fake_installer("apt-get");
        trial
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A file on the server; `{}` stands for the version.
    fn file(&self, name: &str) -> PathBuf {
        self.path("files").join(name.replace("{}", VERSION))
    }

    fn add(&self, program: &str) {
        symlink(which(program).expect(program), self.path("bin").join(program)).unwrap();
    }

    fn remove(&self, program: &str) {
        fs::remove_file(self.path("bin").join(program)).unwrap();
    }

    fn fake(&self, program: &str, script: &str) {
        update(&self.path("bin").join(program), format!("#!/bin/sh\n{script}\n").as_bytes(), 0o755).unwrap();
    }

    fn fake_installer(&self, program: &str) {
        let script =
            format!("[ $1 = install ] || exit 0; for last; do :; done; printf '{program}: '; cat $last");
        self.fake(program, &script);
    }

    /// Runs the script from the standard input. Returns whether it succeeded, and its output.
    fn run(&self, arguments: &[&str]) -> (bool, String) {
        let mut shell = command("/bin/sh");
        shell.env_clear().env("PATH", self.path("bin")).env("TMPDIR", self.path("tmp"));
        shell.current_dir(self.dir.path()).args(["-s", "--"]).args(arguments);
        let output = shell.stdin(Stdio::from(File::open(self.file(SCRIPT)).unwrap())).output().unwrap();
        assert_eq!(fs::read_dir(self.path("tmp")).unwrap().count(), 0, "downloads are left");
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    #[track_caller]
    fn succeeds(&self, arguments: &[&str], words: &str) {
        let (succeeded, output) = self.run(arguments);
        assert!(succeeded && output.contains(words), "{output}");
    }

    #[track_caller]
    fn refuses(&self, arguments: &[&str], words: &str) {
        let (succeeded, output) = self.run(arguments);
        assert!(!succeeded && output.contains(words), "{output}");
        assert!(!output.contains("content of") && !output.contains("is installed"), "{output}");
    }
}

#[test]
fn the_package_for_the_machine_is_installed() {
    let trial = Trial::new();
    trial.succeeds(&[], "apt-get: content of skep_{}_amd64.deb");
    trial.fake("uname", "echo Linux aarch64");
    trial.fake_installer("dnf");
    trial.succeeds(&[], "apt-get: content of skep_{}_arm64.deb");
    trial.succeeds(&["--format", "rpm"], "dnf: content of skep-{}-1.aarch64.rpm");
    trial.remove("apt-get");
    trial.succeeds(&[], "dnf: content of skep-{}-1.aarch64.rpm");
    trial.fake("dnf", "echo no space; exit 1");
    trial.refuses(&[], "no space");
    trial.remove("dnf");
    trial.refuses(&[], "the format archive needs tar");
}

#[test]
fn the_archive_replaces_programs_and_keeps_settings() {
    let trial = Trial::new();
    trial.add("tar");
    let files = ["root/usr/bin/skep", "root/etc/skep/config.yaml"].map(|file| trial.path(file));
    let unpacked = || {
        trial.succeeds(&["--root", "root"], "is installed in root");
        files.each_ref().map(|file| fs::read_to_string(file).unwrap())
    };
    assert_eq!(unpacked(), ["released", "released"]);
    files.iter().for_each(|file| fs::write(file, "edited").unwrap());
    assert_eq!(unpacked(), ["released", "edited"]);
}

#[test]
fn changed_and_missing_files_are_refused() {
    let trial = Trial::new();
    let package = trial.file("skep_{}_amd64.deb");
    fs::write(&package, "content of").unwrap();
    trial.refuses(&[], "is wrong, so the file is incomplete or was changed");
    // The checksum fits, with the signature of the release, without one, and with that of another key.
    let (asc, folder) = (trial.file("SHA256SUMS.asc"), trial.path("files"));
    let released = fs::read(&asc).unwrap();
    let changed = [package];
    signature::write(&folder, &changed, None).unwrap();
    trial.refuses(&[], "SHA256SUMS.asc failed");
    for content in [&released[..], b""] {
        fs::write(&asc, content).unwrap();
        trial.refuses(&[], "no valid signature");
    }
    signature::write(&folder, &changed, Some(&Keyring::new().key)).unwrap();
    trial.refuses(&[], "no valid signature");
    // The publisher's signature of other packages, such as those of an earlier version.
    signature::write(&folder, &[trial.file("skep_{}_arm64.deb")], Some(&trial.keyring.key)).unwrap();
    trial.refuses(&[], "does not list skep_");
}

#[test]
fn downloads_that_are_cut_off_are_refused() {
    let trial = Trial::new();
    let (listener, folder) = (TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(), trial.path("files"));
    let url = format!("http://{}/", listener.local_addr().unwrap());
    thread::spawn(move || {
        let mut streams = listener.incoming().flatten();
        streams.by_ref().take(2).for_each(|stream| answer(&folder, &stream).unwrap());
        let mut stream = streams.next().unwrap();
        read_request(&mut BufReader::new(&stream)).unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\ncontent of").unwrap();
    });
    trial.refuses(&["--url", &url], "_amd64.deb failed or was cut off");

    let script = fs::read_to_string(trial.file(SCRIPT)).unwrap();
    let braces = script.find("\n{\n").unwrap() + 1..script.rfind('}').unwrap();
    for (end, _) in script.match_indices('\n').filter(|(end, _)| braces.contains(end)) {
        fs::write(trial.file(SCRIPT), &script[..end]).unwrap();
        let (succeeded, output) = trial.run(&[]);
        assert!(
            !succeeded && output.to_lowercase().contains("error") && !output.contains("Downloading"),
            "{output}"
        );
    }
}

#[test]
fn wrong_options_and_unsuitable_machines_are_refused() {
    let trial = Trial::new();
    trial.succeeds(&["--help"], "--format FORMAT");
    trial.refuses(&["--url"], "--url needs a value");
    trial.refuses(&["--force"], "unknown option --force");
    trial.refuses(&["--format", "zip"], "choose deb, rpm or archive");
    trial.refuses(&["--format", "deb", "--root", "root"], "omit --format");
    trial.refuses(&["--root", "none"], "create it first");
    trial.remove("curl");
    trial.refuses(&[], "curl or wget is needed");
    trial.remove("gpgv");
    trial.refuses(&[], "gpgv is needed");
    trial.add("curl");
    trial.fake("sqv", "exit 1");
    trial.refuses(&[], "no valid signature");
    // Both programs take the same arguments.
    trial.fake("sqv", &format!("exec {} --homedir . \"$@\"", which("gpgv").unwrap().display()));
    trial.succeeds(&[], "is installed");
    trial.fake("tar", "echo 'tar (busybox)'");
    trial.refuses(&["--root", "root"], "needs GNU tar");
    trial.remove("getconf");
    trial.refuses(&[], "needs glibc and systemd");
    trial.fake("getconf", "echo 32");
    trial.refuses(&[], "32-bit programs");
    trial.remove("systemctl");
    trial.refuses(&[], "needs glibc and systemd");
    trial.fake("id", "echo 1000");
    trial.refuses(&[], "needs root");
    trial.fake("uname", "echo Linux armv7l");
    trial.refuses(&[], "this machine has Linux armv7l");
}
