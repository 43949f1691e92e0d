//! Durability when the process is killed or the disk is full. The writers are child processes: this binary, started with an
//! environment variable.

#![allow(clippy::unwrap_used, clippy::panic, reason = "this is a test")]

mod common;

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use bytes::Bytes;
use skep_store::{Config, DataDir, Op, Store, StoreError, Txn, TxnOutcome};
use skep_testing::Random;

use crate::common::{
    TempDir,
    cipher::{TestCipher, files_with},
};

const DIR: &str = "SKEP_STORE_TEST_DIR";
const ROLE: &str = "SKEP_STORE_TEST_ROLE";
/// How often the child is killed: by default, and with `cargo xtask test --long`.
const KILLS: (u64, u64) = (20, 200);
const WRITERS: u64 = 8;

const TESTS: [(&str, fn()); 3] = [
    ("acknowledged_writes_survive_a_kill", acknowledged_writes_survive_a_kill),
    ("writes_fail_after_a_disk_error", writes_fail_after_a_disk_error),
    ("a_killed_rewrite_loses_no_value", a_killed_rewrite_loses_no_value),
];

/// A minimal test harness, because the child processes must not run tests.
fn main() {
    if let (Some(dir), Ok(role)) = (std::env::var_os(DIR), std::env::var(ROLE)) {
        let dir = PathBuf::from(dir);
        return match role.as_str() {
            "writer" => runtime().block_on(writer(&dir)),
            "rewriter" => runtime().block_on(rewriter(&dir)),
            _ => runtime().block_on(limited(&dir)),
        };
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    let has = |flag: &str| args.iter().any(|arg| arg == flag);
    if has("--list") {
        if !has("--ignored") {
            TESTS.iter().for_each(|(name, _)| println!("{name}: test"));
        }
        return;
    }
    let filters: Vec<&String> = args.iter().filter(|arg| !arg.starts_with("--")).collect();
    for (name, test) in TESTS {
        let wanted =
            |filter: &&String| if has("--exact") { *filter == name } else { name.contains(filter.as_str()) };
        if filters.is_empty() || filters.iter().any(wanted) {
            test();
            println!("test {name} ... ok");
        }
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Small enough that every run of the child has rotation, checkpoints and purges.
fn config(dir: &Path) -> Config {
    Config { segment_bytes: 128 << 10, checkpoint_bytes: 256 << 10, ..Config::new(dir) }
}

fn put(key: String, value: Vec<u8>) -> Txn {
    Txn { compare: vec![], ops: vec![Op::Put { key: key.into(), value: value.into() }] }
}

/// Value of a writer's `n`th put: the number, then padding.
fn value(n: u64) -> Vec<u8> {
    let mut value = n.to_le_bytes().to_vec();
    value.resize(8 + (n % 1500) as usize, n as u8);
    value
}

fn number(bytes: &Bytes) -> u64 {
    let n = u64::from_le_bytes(bytes[..8].try_into().unwrap());
    assert_eq!(bytes[..], value(n)[..], "a value came back damaged");
    n
}

/// Writes until killed. Prints the acknowledged writes of each writer.
async fn writer(dir: &Path) {
    let store = Store::open(config(dir)).await.unwrap();
    let (acks, mut acknowledged) = tokio::sync::mpsc::unbounded_channel::<(u64, u64, u64)>();
    for writer in 0..WRITERS {
        let (store, acks) = (store.clone(), acks.clone());
        tokio::spawn(async move {
            let key = |n: u64| format!("w{writer}/{}", n % 10);
            let start =
                (0..10).filter_map(|n| store.get(key(n).as_bytes())).map(|kv| number(&kv.value) + 1).max();
            for n in start.unwrap_or(0).. {
                let TxnOutcome::Committed { revision } = store.txn(put(key(n), value(n))).await.unwrap()
                else {
                    panic!("a put without conditions cannot conflict")
                };
                acks.send((writer, n, revision)).unwrap();
            }
        });
    }
    let mut out = std::io::stdout().lock();
    while let Some((writer, n, revision)) = acknowledged.recv().await {
        writeln!(out, "{writer} {n} {revision}").unwrap();
        out.flush().unwrap();
    }
}

fn spawn(mut command: Command, dir: &Path, role: &str) -> Child {
    command.env(DIR, dir).env(ROLE, role).stdout(Stdio::piped()).spawn().unwrap()
}

fn acknowledged_writes_survive_a_kill() {
    let dir = TempDir::new("crash-kill");
    let mut acknowledged: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    let mut random = Random::new(1);
    let kills = if skep_testing::run::is_long() { KILLS.1 } else { KILLS.0 };
    for round in 0..kills {
        let mut child = spawn(Command::new(std::env::current_exe().unwrap()), &dir.0, "writer");
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut note = |line: String| {
            let numbers: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
            // The last line may be incomplete.
            if let [writer, n, revision] = numbers[..] {
                let last = acknowledged.entry(writer).or_insert((n, revision));
                *last = (*last).max((n, revision));
            }
        };
        // Killed at random times: during the first writes, checkpoints or rotation.
        for _ in 0..1 + random.below(1500) {
            note(lines.next().unwrap().unwrap());
        }
        std::thread::sleep(Duration::from_micros(random.below(3000)));
        child.kill().unwrap();
        // Includes the output before the kill, except an incomplete last line.
        let mut rest: Vec<String> = lines.map_while(Result::ok).collect();
        rest.pop();
        rest.into_iter().for_each(&mut note);
        child.wait().unwrap();
        runtime().block_on(async {
            let store = Store::open(config(&dir.0)).await.unwrap();
            for (writer, (n, revision)) in &acknowledged {
                let kv = store.get(format!("w{writer}/{}", n % 10).as_bytes());
                let kv = kv.unwrap_or_else(|| panic!("round {round}: put {n} of writer {writer} is lost"));
                let found = number(&kv.value);
                // Later puts of that key may have been acknowledged before they were printed.
                let right = found >= *n && found % 10 == *n % 10;
                assert!(right, "round {round}: writer {writer} put {n}, found {found}");
                assert!(kv.mod_revision >= *revision && store.revision() >= *revision);
            }
            store.shutdown().await;
        });
    }
    assert_eq!(acknowledged.len() as u64, WRITERS, "every writer had an acknowledged write");
}

/// Configuration of round `round` of rewrites. Each has a key of its own, and still those of all rounds before.
fn encrypted(dir: &Path, round: u8) -> Config {
    let keys: Vec<u8> = (1..=round).rev().collect();
    Config { cipher: Some(TestCipher::with_keys(&keys)), ..config(dir) }
}

/// Encrypts all values with the next key; its number is in a file beside the store.
async fn rewriter(dir: &Path) {
    let round = std::fs::read(dir.join("round")).unwrap()[0];
    let store = dir.join("store");
    println!("begin");
    drop(Store::rewrite(DataDir::lock(&store).unwrap(), encrypted(&store, round)).await.unwrap());
}

fn a_killed_rewrite_loses_no_value() {
    const TEXT: &str = "the password is swordfish";
    let dir = TempDir::new("crash-rewrite");
    let store_dir = dir.0.join("store");
    let text = |n: u64| format!("{n} {}", TEXT.repeat(30)).into_bytes();
    runtime().block_on(async {
        let store = Store::open(config(&store_dir)).await.unwrap();
        for n in 0..500 {
            store.txn(put(format!("secret/{n}"), text(n))).await.unwrap();
        }
        store.shutdown().await;
    });
    let mut random = Random::new(2);
    for round in 1..=20_u8 {
        std::fs::write(dir.0.join("round"), [round]).unwrap();
        let mut child = spawn(Command::new(std::env::current_exe().unwrap()), &dir.0, "rewriter");
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "begin");
        std::thread::sleep(Duration::from_micros(random.below(150_000)));
        child.kill().unwrap();
        child.wait().unwrap();
        runtime().block_on(async {
            let store = Store::open(encrypted(&store_dir, round)).await.unwrap();
            for n in 0..500 {
                let kv = store.get(format!("secret/{n}").as_bytes());
                assert_eq!(kv.unwrap_or_else(|| panic!("round {round}: {n} is lost")).value, text(n));
            }
            store.shutdown().await;
        });
    }
    runtime().block_on(rewriter(&dir.0));
    assert_eq!(files_with(&store_dir, TEXT), Vec::<PathBuf>::new());
}

/// Runs with a file size limit, so that writes fail as on a full disk.
async fn limited(dir: &Path) {
    let store = Store::open(config(dir)).await.unwrap();
    for n in 0..20 {
        store.txn(put(format!("small/{n}"), value(n))).await.unwrap();
        println!("{n}");
    }
    // Larger than the file size limit.
    let refused = store.txn(put("large".into(), vec![1; 4 << 20])).await;
    assert!(matches!(refused, Err(StoreError::Failed(_))), "{refused:?}");
    println!("refused");
    for n in 0..3 {
        let refused = store.txn(put(format!("late/{n}"), value(n))).await;
        assert!(matches!(refused, Err(StoreError::Failed(_))), "{refused:?}");
    }
    assert!(store.barrier().await.is_err(), "linearizable reads fail too");
    assert_eq!(number(&store.get(b"small/19").unwrap().value), 19, "earlier writes can still be read");
    println!("done");
    store.shutdown().await;
}

fn writes_fail_after_a_disk_error() {
    let dir = TempDir::new("crash-limit");
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; ulimit -f 2048; exec \"$0\""]).arg(std::env::current_exe().unwrap());
    let output = spawn(command, &dir.0, "limited").wait_with_output().unwrap();
    assert!(output.status.success(), "the child failed");
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(stdout.ends_with("19\nrefused\ndone\n"), "{stdout}");
    runtime().block_on(async {
        let store = Store::open(config(&dir.0)).await.unwrap();
        for n in 0..20 {
            assert_eq!(number(&store.get(format!("small/{n}").as_bytes()).unwrap().value), n);
        }
        let count = store.range(b"", b"", 0, None).unwrap().count;
        assert_eq!(count, 20, "no rejected write exists after the restart");
        store.txn(put("after".into(), value(1))).await.unwrap();
        store.shutdown().await;
    });
}
