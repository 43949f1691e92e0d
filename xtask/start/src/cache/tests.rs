use std::time::Duration;

use tempfile::TempDir;

use super::*;

const LIBRARY: [&str; 3] = [
    "debug/.fingerprint/serde-json-1a/lib-serde_json",
    "debug/build/serde-json-1a/out/generated.rs",
    "debug/deps/libserde_json-1a.rlib",
];
const OWN: [&str; 3] = ["debug/.fingerprint/skep-2b/lib-skep", "debug/deps/libskep-2b.rlib", "debug/skep"];
const TOOL: &str = "tools/nginx/usr/sbin/nginx";

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn cache(dir: &TempDir) -> Cache {
    fs::create_dir_all(dir.path().join("cache").join(INCREMENTAL)).unwrap();
    Cache { dir: dir.path().join("cache"), limit_kib: u64::MAX }
}

/// A checkout with one library, and with one file that installs a tool.
fn checkout(dir: &TempDir, name: &str, checksum: &str, tool: &str) -> Layout {
    let root = dir.path().join(name);
    let lock = format!(
        "[[package]]\nname = \"serde-json\"\nchecksum = \"{checksum}\"\n[[package]]\nname = \"skep\""
    );
    write(&root.join("Cargo.lock"), &lock);
    write(&root.join("ebpf/programs/Cargo.lock"), "");
    write(&root.join("xtask/src/tool.rs"), &format!("install(layout.tools(), {tool:?})"));
    write(&root.join("xtask/src/other.rs"), name);
    Layout { target: root.join("target"), root }
}

/// Returns a checkout that has built and saved everything.
fn fill(dir: &TempDir, cache: &Cache) -> Layout {
    let first = checkout(dir, "first", "1", "1");
    cache.connect(&first).unwrap();
    LIBRARY.iter().chain(&OWN).chain([&TOOL]).for_each(|file| write(&first.target.join(file), "first"));
    cache.save(&first).unwrap();
    first
}

fn has(layout: &Layout, file: &str) -> bool {
    layout.target.join(file).exists()
}

#[test]
fn a_new_checkout_gets_libraries_with_their_times_and_tools_but_no_crate_of_another_checkout() {
    let dir = TempDir::new().unwrap();
    let cache = cache(&dir);
    let (first, second) = (fill(&dir, &cache), checkout(&dir, "second", "1", "1"));
    cache.connect(&second).unwrap();
    let time = |layout: &Layout, file| fs::metadata(layout.target.join(file)).unwrap().modified().unwrap();
    assert!(LIBRARY.iter().chain([&TOOL]).all(|file| time(&first, file) == time(&second, file)));
    assert!(!OWN.iter().any(|file| has(&second, file)));
    assert_eq!(fs::read_link(second.target.join(LINK)).unwrap(), cache.dir.join(INCREMENTAL));
}

#[test]
fn other_inputs_find_no_entry() {
    let dir = TempDir::new().unwrap();
    let cache = cache(&dir);
    fill(&dir, &cache);
    for (name, checksum, tool) in [("library", "2", "1"), ("tool", "1", "2")] {
        let other = checkout(&dir, name, checksum, tool);
        cache.connect(&other).unwrap();
        assert_eq!([has(&other, LIBRARY[2]), has(&other, TOOL)], [checksum == "1", tool == "1"], "{name}");
    }
}

#[test]
fn a_damaged_entry_is_removed_instead_of_copied() {
    let dir = TempDir::new().unwrap();
    let cache = cache(&dir);
    let entry = cache.dir.join(keys::of_libraries(&fill(&dir, &cache).root).unwrap());
    write(&entry.join(LIBRARY[2]), "firsT");
    let second = checkout(&dir, "second", "1", "1");
    cache.connect(&second).unwrap();
    assert!(!has(&second, LIBRARY[2]) && !entry.exists() && has(&second, TOOL));
}

#[test]
fn tools_are_not_saved_under_the_key_of_code_that_did_not_install_them() {
    let dir = TempDir::new().unwrap();
    let cache = cache(&dir);
    fill(&dir, &cache);
    cache.save(&checkout(&dir, "first", "1", "2")).unwrap();
    let second = checkout(&dir, "second", "1", "2");
    cache.connect(&second).unwrap();
    assert!(!has(&second, TOOL));
}

#[test]
fn what_a_checkout_has_built_itself_is_not_replaced() {
    let dir = TempDir::new().unwrap();
    let cache = cache(&dir);
    fill(&dir, &cache);
    let second = checkout(&dir, "second", "1", "1");
    [LIBRARY[0], TOOL].iter().for_each(|file| write(&second.target.join(file), "second"));
    cache.connect(&second).unwrap();
    assert!([LIBRARY[0], TOOL].iter().all(|file| fs::read(second.target.join(file)).unwrap() == b"second"));
    assert!(!has(&second, LIBRARY[2]));
}

#[test]
fn an_entry_gains_what_a_later_command_has_added() {
    let dir = TempDir::new().unwrap();
    let cache = cache(&dir);
    let (first, more) = (fill(&dir, &cache), ["debug/.fingerprint/serde-json-3c/lib", "tools/nginx/etc"]);
    more.iter().for_each(|file| write(&first.target.join(file), ""));
    cache.save(&first).unwrap();
    let second = checkout(&dir, "second", "1", "1");
    cache.connect(&second).unwrap();
    assert!(more.iter().chain(&LIBRARY).all(|file| has(&second, file)));
}

#[test]
fn a_disconnected_checkout_has_nothing_from_the_cache_and_keeps_its_own_builds() {
    let dir = TempDir::new().unwrap();
    let cache = cache(&dir);
    let (first, second) = (fill(&dir, &cache), checkout(&dir, "second", "1", "1"));
    cache.connect(&second).unwrap();
    [&first, &second].into_iter().for_each(|layout| disconnect(layout).unwrap());
    assert!(!has(&second, LINK) && !has(&first, LINK) && cache.dir.join(INCREMENTAL).is_dir());
    cache.connect(&second).unwrap();
    assert!(LIBRARY.iter().chain([&TOOL]).all(|file| has(&first, file) && !has(&second, file)));
}

#[test]
fn the_entries_that_were_used_least_recently_are_removed_above_the_limit() {
    let dir = TempDir::new().unwrap();
    let cache = Cache { limit_kib: 2500, ..cache(&dir) };
    let entries = [
        "notes",
        "tools-0123456789abcdef",
        "incremental/a-1",
        "libraries-0123456789abcdef",
        "incremental/b-2",
    ];
    // File systems that compress must find no repetition.
    let noise = output(Command::new("head").args(["--bytes=1M", "/dev/urandom"])).unwrap();
    for (second, entry) in (1..).zip(entries.map(|entry| cache.dir.join(entry))) {
        fs::create_dir(&entry).unwrap();
        fs::write(entry.join("file"), &noise).unwrap();
        File::open(entry)
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second))
            .unwrap();
    }
    cache.shrink().unwrap();
    assert_eq!(entries.map(|entry| cache.dir.join(entry).exists()), [true, false, false, true, true]);
}
