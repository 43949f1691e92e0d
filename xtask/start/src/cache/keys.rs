//! The names of the cache's entries, which are digests of their inputs.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{env, fs, io};

use super::{libraries, names, output};

/// Debian's packages have no pinned version, so the key of the tools changes after this time.
const TOOLS_SECONDS: u64 = 14 * 86_400;

/// The compiler and the versions of the libraries. Cargo itself tells features and profiles apart.
pub(super) fn of_libraries(root: &Path) -> io::Result<String> {
    let mut rustc = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    Ok(key("libraries", (output(rustc.arg("-vV"))?, libraries::locked(root)?)))
}

/// The files of `xtask` that use the folder of the tools, and the time.
pub(super) fn of_tools(root: &Path) -> io::Result<String> {
    let (mut paths, mut installers) = (vec![root.join("xtask")], Vec::new());
    while let Some(path) = paths.pop() {
        paths.extend(names(&path).into_iter().map(|name| path.join(name)));
        if path.extension().is_some_and(|extension| extension == "rs") {
            installers.extend(Some(fs::read_to_string(path)?).filter(|source| source.contains(".tools()")));
        }
    }
    let period = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / TOOLS_SECONDS;
    Ok(key("tools", (installers, period)))
}

fn key(kind: &str, inputs: impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    (env::consts::ARCH, inputs).hash(&mut hasher);
    format!("{kind}-{:016x}", hasher.finish())
}

/// Whether this module could have made a name.
pub(super) fn is_key(name: &str) -> bool {
    let digest = name.strip_prefix("libraries-").or(name.strip_prefix("tools-"));
    digest.is_some_and(|digest| digest.len() == 16 && u64::from_str_radix(digest, 16).is_ok())
}
