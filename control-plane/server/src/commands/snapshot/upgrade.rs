//! The check before a new version replaces a server: it rehearses a snapshot of that server.
//!
//! The files of a running store change while they are read, so a snapshot is the only consistent copy. The files of a stopped one are
//! copied, because opening a store writes to it. The check only reads the data directory. If disk space or memory is short, the check fails
//! rather than the server.

use super::changes;
use super::rehearsal::{in_scratch, restore_and_read};
use super::scratch::Scratch;
use anyhow::{Context, Result, bail, ensure};
use http::Method;
use http_body_util::BodyExt;
use skep_apiserver::encryption::Settings;
use skep_apiserver::servers::{self, Server};
use skep_apiserver::snapshots;
use skep_client::{Config, HttpClient, release};
use skep_pki::Pki;
use skep_store::{DataDir, DataFormat, KeyValue, StoreError};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Longest duration. The server or a key management service may not answer, and the package manager waits meanwhile.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Number of unreadable objects that an error names.
const NAMED: usize = 3;

/// Fails unless this version reads every object of the server with these files. If that server runs, at `url`, this version must also be
/// able to run beside all servers of its cluster. Lists what will change for the cluster. `check_access` gets the stored keys.
pub(crate) fn check_upgrade(
    url: &str,
    files: Settings,
    check_access: impl Fn(&[KeyValue]) -> Result<()>,
) -> Result<()> {
    // If memory runs out nevertheless, the kernel ends this process first. Without `/proc`, only that protection is missing.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    let store = files.data_dir.join("store");
    ensure!(DataFormat::of(&store)? != DataFormat::New, "{} has no data: mount its disk", store.display());
    let check = async |scratch: &Scratch| {
        let is_running = match DataDir::lock(&store) {
            Err(StoreError::Locked { .. }) => {
                of_running(url, &files.data_dir, scratch).await.map(|()| true)?
            }
            locked => of_stopped(locked?, &files, scratch).await.map(|()| false)?,
        };
        let (snapshot, findings, stored) =
            restore_and_read(&scratch.snapshot(), scratch.data_dir(), files.configuration.clone()).await?;
        // The snapshot of a stopped server has the version of this program.
        let former = if is_running { snapshot.version.as_str() } else { "" };
        if !release::is_before(release::OLDEST, former) {
            check_access(&stored)?;
        }
        anyhow::Ok((findings, changes::of(former, &stored)))
    };
    let (findings, changes) = in_scratch(0, async |scratch| {
        let checked = tokio::time::timeout(TIMEOUT, check(scratch)).await;
        checked.context("the server or its key management service does not answer: see the server's log")?
    })?;
    let problems = &findings.problems;
    ensure!(
        problems.is_empty(),
        "this version cannot read {} of the objects: {}",
        problems.len(),
        problems[..problems.len().min(NAMED)].join("; ").replace(char::is_control, "?")
    );
    println!("The new version has read all {} objects in a copy of the data.", findings.read);
    print!("{}", changes::report(&changes));
    let stopping: String = changes.iter().filter(|change| change.stops).map(ToString::to_string).collect();
    ensure!(stopping.is_empty(), "the cluster is not ready for this version:\n{}", stopping.trim_end());
    Ok(())
}

async fn of_running(url: &str, data_dir: &Path, scratch: &Scratch) -> Result<()> {
    let client = client(url, data_dir)?;
    // First, because a single server creates its peer CA for a snapshot.
    let list = client.json(Method::GET, servers::PATH, "", None).await;
    let mut list = list.with_context(|| no_snapshot(url))?;
    check_versions(&serde_json::from_value::<Vec<Server>>(list["servers"].take())?)?;
    let size = download(&client, url, scratch).await?;
    check_memory(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), size)
}

/// Writes a snapshot of a copy of a stopped server's files, which `lock` keeps unchanged meanwhile.
async fn of_stopped(lock: DataDir, files: &Settings, scratch: &Scratch) -> Result<()> {
    let (from, copy) = (&files.data_dir, scratch.snapshot().with_file_name("stopped-server"));
    crate::data_dir::check_keys(from, || "restore a snapshot".to_owned())?;
    let mut names = Vec::new();
    for (dir, levels) in [("pki", 0), ("store", 0), ("store/log", 0), ("store/checkpoint", 4)] {
        list(from, dir.as_ref(), levels, &mut names)
            .with_context(|| format!("cannot read {}/{dir}", from.display()))?;
    }
    // The room for a rehearsal is four times its size.
    scratch.check_room(names.iter().map(|(_, size)| size).sum::<u64>() / 4)?;
    for (name, _) in names {
        fs::create_dir_all(copy.join(&name).parent().unwrap_or(&copy))?;
        fs::copy(from.join(&name), copy.join(&name))
            .with_context(|| format!("cannot copy {} to {}", from.join(&name).display(), copy.display()))?;
    }
    drop(lock);
    let of_copy = Settings { data_dir: copy.clone(), ..files.clone() };
    let saved = snapshots::save(&scratch.snapshot(), &of_copy).await.map_err(|error| {
        anyhow::anyhow!(error.to_string().replace(&*copy.to_string_lossy(), &from.to_string_lossy()))
    })?;
    fs::remove_dir_all(copy)?;
    scratch.check_room(saved.size)
}

/// Adds the files in a directory below `root` with their sizes, and those in this number of levels of folders.
fn list(root: &Path, dir: &Path, levels: u8, found: &mut Vec<(PathBuf, u64)>) -> std::io::Result<()> {
    for item in fs::read_dir(root.join(dir))? {
        let name = dir.join(item?.file_name());
        let metadata = root.join(&name).metadata()?;
        if metadata.is_file() {
            found.push((name, metadata.len()));
        } else if metadata.is_dir() && levels > 0 {
            list(root, &name, levels - 1, found)?;
        }
    }
    Ok(())
}

fn client(url: &str, data_dir: &Path) -> Result<HttpClient> {
    let pki = Pki::open(&data_dir.join("pki"))?;
    let config = Config::new(url, pki.ca_pem(), pki.superuser(jiff::Timestamp::now())?.into());
    Ok(HttpClient::new(&config, "skep-server")?)
}

/// Fails if a member is too old for a rolling upgrade, also one that is stopped now.
fn check_versions(servers: &[Server]) -> Result<()> {
    if let Some(old) = servers.iter().find(|server| release::is_before(&server.version, release::OLDEST)) {
        let problem = release::too_old(&format!("the server {}", old.api), &old.version);
        bail!("{problem}, and remove servers that will not return");
    }
    Ok(())
}

fn no_snapshot(url: &str) -> String {
    format!("the server at {url} sends no snapshot, for which it needs a quorum")
}

/// Writes a snapshot of the server into the directory, as long as there is room for its rehearsal. Returns its size.
async fn download(client: &HttpClient, url: &str, scratch: &Scratch) -> Result<u64> {
    let failure = || no_snapshot(url);
    let answer = client.send(Method::GET, snapshots::PATH, "", Default::default()).await;
    let mut body = answer.with_context(failure)?.into_body();
    let (mut file, mut size) = (File::create(scratch.snapshot())?, 0);
    while let Some(frame) = body.frame().await {
        let Ok(piece) = frame.map_err(|why| anyhow::anyhow!("{}: {why}", failure()))?.into_data() else {
            continue;
        };
        size += piece.len() as u64;
        scratch.check_room(size)?;
        file.write_all(&piece).context("cannot write the snapshot: free disk space, or set TMPDIR")?;
    }
    Ok(size)
}

/// Fails if a second copy of the objects does not fit into the memory. `info` is the text of `/proc/meminfo`.
fn check_memory(info: &str, size: u64) -> Result<()> {
    let available = info.split_whitespace().skip_while(|word| *word != "MemAvailable:").nth(1);
    let needed = (size >> 20) * 3 + 32;
    ensure!(
        available.and_then(|kib| kib.parse::<u64>().ok()).is_none_or(|kib| kib >> 10 >= needed),
        "the check needs {needed} MiB of available memory: move pods to other nodes"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_before_the_oldest_version_is_refused() {
        let server = |version: &str| Server {
            id: String::new(),
            address: String::new(),
            api: "https://192.0.2.1:6443".to_owned(),
            version: version.to_owned(),
            leader: false,
            voter: true,
            answering: false,
        };
        // A server that is just being added has no version yet.
        check_versions(&[release::OLDEST, env!("CARGO_PKG_VERSION"), ""].map(server)).unwrap();
        let error = check_versions(&[release::OLDEST, "0.3.0"].map(server)).unwrap_err().to_string();
        assert!(error.starts_with("the server https://192.0.2.1:6443 has version 0.3.0"), "{error}");
        assert!(error.contains("upgrade all machines to 0.4.0 first"), "{error}");
    }

    #[test]
    fn a_copy_that_does_not_fit_into_the_memory_is_refused() {
        let info = "MemTotal: 999999 kB\nMemFree: 1 kB\nMemAvailable:  102400 kB\n";
        check_memory(info, 20 << 20).unwrap();
        assert!(check_memory(info, 30 << 20).unwrap_err().to_string().contains("needs 122 MiB"));
    }
}
