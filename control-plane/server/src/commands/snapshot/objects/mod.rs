//! The commands that list, print and bring back objects of snapshots.

mod bring_back;
mod item;
mod plan;

use crate::commands::progress::Progress;
use anyhow::{Context, Result, bail, ensure};
use bring_back::Work;
use item::{Item, NAMESPACES, find_kind};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_apiserver::administrators::LocalServer;
use skep_apiserver::snapshots::{self, Name, deleted};
use skep_backup::Access;
use skep_settings::import::PROBLEMS_FOUND;
use skep_settings::snapshot::{ObjectCommand, ObjectSource};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

/// The files of the server on this machine.
pub(super) struct Files {
    pub(super) data_dir: PathBuf,
    pub(super) snapshot_dir: PathBuf,
    pub(super) configuration: Option<PathBuf>,
    pub(super) access: Access,
}

/// What the user asks for.
struct Query<'a> {
    kind: Option<&'a str>,
    name: Option<&'a str>,
    /// None for all.
    namespace: Option<&'a str>,
}

impl<'a> Query<'a> {
    fn new(what: Option<&'a str>, source: &'a ObjectSource) -> Query<'a> {
        let (kind, name) = what
            .and_then(|what| what.split_once('/'))
            .map_or((what, None), |(kind, name)| (Some(kind), Some(name)));
        let is_namespace = kind
            .and_then(|kind| find_kind(kind, &[]))
            .is_some_and(|(group, plural)| (&*group, &*plural) == NAMESPACES);
        let namespace =
            name.filter(|_| is_namespace).or(source.namespace.as_deref()).or(name.map(|_| "default"));
        Query { kind, name, namespace }
    }

    /// The objects that are asked for, among those of its namespace and those without one.
    fn select<'i>(&self, all: &'i [Item]) -> Vec<&'i Item> {
        let kind = self.kind.map(|kind| find_kind(kind, all).unwrap_or_default());
        let matches = |item: &&Item| match &kind {
            Some((group, plural)) => {
                item.kind() == (&**group, &**plural) && self.name.is_none_or(|name| name == item.name())
            }
            None => self
                .namespace
                .is_none_or(|namespace| item.namespace() == namespace || item.is(NAMESPACES, namespace)),
        };
        all.iter().filter(matches).collect()
    }

    /// Whether these objects have what is asked for, from before its deletion.
    fn is_answered_by(&self, all: &[Item]) -> bool {
        let is_ending =
            |item: &Item| self.namespace.is_some_and(|name| item.is(NAMESPACES, name)) && item.is_deleting();
        self.select(all).iter().any(|item| !item.is_deleting()) && !all.iter().any(is_ending)
    }
}

fn shown(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Writes to the standard output, which a pager may close.
fn print(text: &str) -> Result<()> {
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

impl Files {
    pub(super) async fn run(&self, command: ObjectCommand) -> Result<()> {
        match command {
            ObjectCommand::List => print(&self.list()?),
            ObjectCommand::Get { what, source, output } => {
                let query = Query::new(what.as_deref(), &source);
                let all = self.find(&query, source.from.as_deref()).await?;
                print(&render(&query, &query.select(&all), output.as_deref())?)
            }
            ObjectCommand::BringBack(flags) => {
                let query = Query::new(Some(&flags.what), &flags.source);
                ensure!(query.name.is_some(), "name one object as KIND/NAME, such as namespace/shop");
                let connected = LocalServer::new(&self.data_dir, None).and_then(|server| server.connect());
                let (_, client) = connected.context("run this command as root on a server")?;
                let all = self.find(&query, flags.source.from.as_deref()).await?;
                let root = query.select(&all).pop().context("the object is missing")?;
                if !Work::run(&client, &flags, root, &all).await? {
                    std::process::exit(PROBLEMS_FOUND);
                }
                Ok(())
            }
        }
    }

    fn list(&self) -> Result<String> {
        if let Err(error) = self.snapshot_dir.read_dir() {
            ensure!(
                error.kind() == ErrorKind::NotFound,
                "cannot list {}: {error}; run this command as root",
                self.snapshot_dir.display()
            );
        }
        let time = |file: &str| Name::parse(file).map(|name| name.time).or(snapshots::time_of_kept(file));
        let mut files: Vec<_> = snapshots::names(&self.snapshot_dir)
            .into_iter()
            .filter_map(|file| Some((time(&file)?, file)))
            .collect();
        files.sort_unstable();
        let mut out = format!(
            "Snapshots in {}:{}\n",
            self.snapshot_dir.display(),
            if files.is_empty() { " none" } else { "" }
        );
        for (time, file) in files {
            let size = self.snapshot_dir.join(&file).metadata().map_or(0, |file| file.len());
            out += &format!("{}, {} KiB\n  {file}\n", shown(time), size.div_ceil(1024));
        }
        let (dir, copies) = (deleted::directory(&self.data_dir), deleted::list(&self.data_dir));
        out += &format!(
            "\nDeleted namespaces in {}:{}\n",
            dir.display(),
            if copies.is_empty() { " none" } else { "" }
        );
        out.extend(
            copies
                .iter()
                .map(|copy| format!("{}, {}\n  {}\n", shown(copy.time), copy.namespace, copy.file())),
        );
        Ok(out)
    }

    /// This server's snapshots, and its copies of a namespace with the times of the deletions, the newest first.
    fn sources(&self, namespace: Option<&str>) -> Vec<(PathBuf, Option<Timestamp>)> {
        let (writer, files) = (snapshots::writer(&self.data_dir).ok(), snapshots::names(&self.snapshot_dir));
        let own = files
            .iter()
            .filter_map(|file| Name::parse(file))
            .filter(|name| writer.is_some() && name.writer() == writer.as_deref());
        let mut all: Vec<_> =
            own.map(|name| (name.revision, None, self.snapshot_dir.join(name.text))).collect();
        let copies =
            deleted::list(&self.data_dir).into_iter().filter(|copy| Some(&*copy.namespace) == namespace);
        all.extend(copies.map(|copy| {
            (Some(copy.revision), Some(copy.time), deleted::directory(&self.data_dir).join(copy.file()))
        }));
        all.sort_unstable();
        all.into_iter().rev().map(|(_, deleted, path)| (path, deleted)).collect()
    }

    async fn read(&self, file: &Path, query: &Query<'_>) -> Result<(Timestamp, Vec<Item>)> {
        let wanted = |key: &[u8]| {
            item::parts(key)
                .is_some_and(|(_, its)| its.zip(query.namespace).is_none_or(|(its, asked)| its == asked))
        };
        let (time, kvs) = snapshots::read(file, self.configuration.as_deref(), wanted).await?;
        Ok((time, kvs.iter().map(Item::read).collect::<Result<_>>()?))
    }

    /// The objects of `from`, or else of the newest source that answers a query.
    async fn find(&self, query: &Query<'_>, from: Option<&Path>) -> Result<Vec<Item>> {
        let what = [query.kind, query.name].into_iter().flatten().collect::<Vec<_>>().join("/");
        let what = if what.is_empty() { "objects".to_owned() } else { what };
        let hint = query.namespace.map_or(String::new(), |namespace| format!(" (namespace {namespace})"));
        if let Some(from) = from {
            let listed = [&self.snapshot_dir, &deleted::directory(&self.data_dir)].map(|dir| dir.join(from));
            let from =
                listed.iter().find(|listed| !from.exists() && listed.exists()).map_or(from, PathBuf::as_path);
            let (writer, scratch, progress) =
                (snapshots::writer(&self.data_dir).ok(), super::scratch::parent(), Progress::new());
            let progress =
                |arrived, size| progress.show(&format!("{} of {} MiB fetched", arrived >> 20, size >> 20));
            let fetched =
                skep_backup::fetch(from, writer.as_deref(), &self.access, &scratch, progress, Progress::note)
                    .await?;
            let (time, all) = self
                .read(&fetched.path, query)
                .await
                .with_context(|| format!("cannot read {}", fetched.origin))?;
            ensure!(!query.select(&all).is_empty(), "{} has no {what}{hint}", fetched.origin);
            eprintln!("From the snapshot of {}.", shown(time));
            return Ok(all);
        }
        let sources = self.sources(query.namespace);
        for (at, (file, deleted)) in sources.iter().enumerate() {
            let read = self.read(file, query).await;
            let (time, all) = read.context("name another file of `skep snapshot list` in --from")?;
            if !query.is_answered_by(&all) {
                continue;
            }
            match deleted {
                Some(deleted) => {
                    eprintln!("From the namespace as it was when it was deleted, at {}.", shown(*deleted))
                }
                None => eprintln!("From the snapshot of {}.", shown(time)),
            }
            if sources[at + 1..].iter().any(|(_, deleted)| deleted.is_some()) {
                Progress::note("`skep snapshot list` has a copy of an earlier deletion, for --from");
            }
            return Ok(all);
        }
        bail!(
            "no snapshot or copy of this server has {what}{hint}: check the name, or name a snapshot in --from"
        )
    }
}

fn render(query: &Query<'_>, items: &[&Item], format: Option<&str>) -> Result<String> {
    let value = || match items {
        [item] if query.name.is_some() => item.object.clone(),
        _ => {
            json!({"apiVersion": "v1", "kind": "List", "items": items.iter().map(|item| item.object.clone()).collect::<Value>()})
        }
    };
    let line = |item: &&Item| match item.namespace() {
        namespace if namespace.is_empty() || query.namespace.is_some() => format!("{item}\n"),
        namespace => format!("{item} -n {namespace}\n"),
    };
    Ok(match format.or(query.name.map(|_| "yaml")) {
        Some("json") => format!("{:#}\n", value()),
        Some("yaml") => serde_saphyr::to_string(&value())?,
        _ => items.iter().map(line).collect(),
    })
}
