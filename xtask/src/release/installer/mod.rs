//! The install script, and its trial with a server on the loopback interface.

pub(super) mod apt;

use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_images::http::{read_request, write_response};

use crate::architecture::Architecture;
use crate::package::{self, SigningKey, signature};
use crate::prereq;
use crate::publish::VERSION;
use crate::run::{command, text};

const SCRIPT: &str = "install.sh";
/// The public key, for users who verify files themselves.
const KEY: &str = "skep.asc";

/// Adds the script and the public key to the files of a release, and signs all of them. `url` is where the folder will be.
pub(super) fn sign(root: &Path, folder: &Path, url: &str, key: &SigningKey) -> Result<()> {
    let read = |name: &str| package::script(root, name);
    let script = read(SCRIPT)?
        .replace("@VERSION@", VERSION)
        .replace("@URL@", url)
        .replace("@KEY@", &STANDARD.encode(key.public(false)?))
        .replace("@BEFORE@", read("deb/preinst")?.trim_end());
    fs::write(folder.join(SCRIPT), script)?;
    fs::write(folder.join(KEY), key.public(true)?)?;
    write_digests(folder, Some(key))
}

/// Writes only the digests, and removes what an earlier [`sign`] and [`apt::write`] have added.
pub(super) fn leave_unsigned(folder: &Path) -> Result<()> {
    for name in [SCRIPT, KEY].into_iter().chain(apt::FILES) {
        let _ = fs::remove_file(folder.join(name));
    }
    write_digests(folder, None)
}

fn write_digests(folder: &Path, key: Option<&SigningKey>) -> Result<()> {
    let mut files = crate::repository::files(folder)?;
    files.retain(|file| !file.with_extension("").ends_with("SHA256SUMS"));
    files.sort();
    signature::write(folder, &files, key).map(drop)
}

/// Pipes the script from the URL `$2` to a shell with the further arguments, in an overlay of the root file system that is mounted in `$1`.
/// Nothing is written to the machine, and its systemd is out of reach.
const IN_OVERLAY: &str = r#"set -e
cd "$1"; url=$2; shift 2
mount -t tmpfs none .; cd "$PWD"; mkdir upper work root
mount -t overlay none -o lowerdir=/,upperdir=upper,workdir=work root
mount --rbind /dev root/dev; mount -t proc none root/proc; mount -t tmpfs none root/run
chroot root sh -ec 'rm -f /usr/bin/skep; curl -fsS "$0/install.sh" | sh -s -- --url "$0" "$@" >&2
/usr/bin/skep --version; kubectl_complete-skep stat' "$url" "$@""#;

/// Installs the Debian package and the archive of a release with its script, and runs the installed programs. Also gets the
/// packages from the repository of apt.
pub(super) fn try_packages(folder: &Path, scratch: &Path) -> Result<()> {
    prereq::ensure(&[prereq::RUN, prereq::TEST, &[prereq::GPGV]])?;
    for architecture in [Architecture::AMD64, Architecture::ARM64] {
        apt::download(folder, &folder.join(KEY), architecture, &scratch.with_file_name("apt"))?;
    }
    fs::create_dir_all(scratch)?;
    let url = serve(folder.to_owned())?;
    for arguments in [&[][..], &["--format", "archive"]] {
        let mut trial = command("unshare");
        trial.args(["--mount", "--pid", "--fork", "sh", "-c", IN_OVERLAY, "sh"]).arg(scratch).arg(&url);
        let output = text(trial.args(arguments).env("no_proxy", "127.0.0.1").env_remove("TMPDIR"))
            .context("the install script fails in an overlay of this machine, which needs root")?;
        ensure!(
            output.starts_with(&format!("skep {VERSION}\nstatus\t")),
            "the installed programs print {output:?}"
        );
    }
    Ok(())
}

/// Serves the files of a folder until this process ends, and returns the URL.
fn serve(folder: PathBuf) -> Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("http://{}", listener.local_addr()?);
    thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(answer(&folder, &stream))));
    Ok(url)
}

fn answer(folder: &Path, mut stream: &TcpStream) -> io::Result<()> {
    let path = read_request(&mut BufReader::new(stream))?.map(|request| request.path).unwrap_or_default();
    let Some(Ok(mut file)) = Path::new(&path).file_name().map(|name| File::open(folder.join(name))) else {
        return write_response(&mut stream, 404, "", false);
    };
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        file.metadata()?.len()
    )?;
    io::copy(&mut file, &mut stream).map(drop)
}

#[cfg(test)]
mod tests;
