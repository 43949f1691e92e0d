//! The databases of the end-to-end tests, as files of Debian's packages.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::apt::Suite;
use crate::layout::Layout;
use crate::ui::Step;

/// Debian suite of the packages. It is always the same one, because their names contain versions.
const SUITE: &str = "bookworm";
/// Package with the shell. It starts PostgreSQL, whose programs call it too, and runs the commands of tests.
const SHELL: &str = "dash";
/// User and group of the databases. PostgreSQL does not run as root, and its user must have a name.
pub const USER: &str = "999:999";
const PASSWD: &str = "database:x:999:999::/:/bin/sh\n";

/// A database. Its data is in the volume at `/data`.
pub struct Database {
    /// Its name, also that of the image.
    pub name: &'static str,
    /// Package with the server.
    server: &'static str,
    /// Beginnings of the names of packages that the server and its clients need at run time.
    dependencies: &'static [&'static str],
    /// Those among them that are left out.
    optional: &'static [&'static str],
    /// Files that do not work without the optional packages.
    unusable: &'static [&'static str],
    /// Value of `PATH`.
    pub path: &'static str,
    /// The command that starts it.
    pub entrypoint: &'static [&'static str],
}

/// PostgreSQL, a download of 50 MiB.
pub const POSTGRESQL: Database = Database {
    name: "postgresql",
    server: "postgresql-15",
    dependencies: &["postgresql-client-15", "lib", "zlib1g", "tzdata"],
    // For just-in-time compilation. They are as large as everything else.
    optional: &["libllvm", "libz3"],
    unusable: &["usr/lib/postgresql/15/lib/llvmjit.so"],
    path: "/usr/lib/postgresql/15/bin:/bin",
    entrypoint: &["/bin/sh", "-c", START_POSTGRESQL],
};

/// Creates a database if there is none, and serves it. The user `postgres` needs no password on the loopback interface.
const START_POSTGRESQL: &str = "set -e
test -s /data/db/PG_VERSION || initdb --pgdata=/data/db --username=postgres --auth=trust --encoding=UTF8 --locale=C
exec postgres -D /data/db -c listen_addresses='*' -c unix_socket_directories=";

/// Redis.
pub const REDIS: Database = Database {
    name: "redis",
    server: "redis-server",
    dependencies: &["redis-tools", "lib"],
    optional: &[],
    unusable: &[],
    path: "/usr/bin:/bin",
    // Like PostgreSQL, it answers a write when the disk has it.
    entrypoint: &["redis-server", "--dir", "/data", "--appendonly", "yes", "--appendfsync", "always"],
};

impl Database {
    /// The directory with its files; downloads them if they are missing.
    ///
    /// # Errors
    /// When the packages cannot be downloaded.
    pub fn files(&self, layout: &Layout) -> Result<PathBuf> {
        let all = layout.tools().join("databases");
        fs::create_dir_all(&all)?;
        // Two downloads would delete each other's packages.
        let _lock = crate::file::lock(&all)?;
        let root = all.join(self.name);
        if !root.is_dir() {
            let step = Step::begin(format!("downloading {} from Debian's {SUITE} suite", self.name));
            self.fetch(layout, &root).with_context(|| format!("cannot download {}", self.name))?;
            step.done("");
        }
        Ok(root)
    }

    /// Unpacks its packages into `root`.
    fn fetch(&self, layout: &Layout, root: &Path) -> Result<()> {
        let work = layout.tools().join("databases").join("packages");
        let _ = fs::remove_dir_all(&work);
        let tree = work.join("tree");
        let suite = Suite::open(&work.join("apt"), SUITE)?;
        let mut packages = suite.closure(self.server, self.dependencies)?;
        packages.retain(|package| !self.optional.iter().any(|part| package.starts_with(part)));
        packages.push(SHELL.to_owned());
        for package in &packages {
            suite.unpack(package, &tree)?;
        }
        for file in self.unusable {
            fs::remove_file(tree.join(file)).with_context(|| (*file).to_owned())?;
        }
        fs::write(tree.join("etc/passwd"), PASSWD)?;
        // Last, so that an interrupted download is repeated.
        fs::rename(&tree, root)?;
        fs::remove_dir_all(&work)?;
        Ok(())
    }
}
