//! Loads programs into the kernel. The verifier takes up to a second for one, so several threads load them.

use std::os::fd::{AsFd as _, OwnedFd};
use std::thread;

use aya::Ebpf;
use aya::programs::{
    CgroupSkb, CgroupSock, CgroupSockAddr, Program, ProgramError, SchedClassifier, SockOps, Xdp,
};
use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::map_sizes::lru_maps;
use crate::pins::{AttachPoint, Hook};

/// Threads that load programs. For each, the verifier can need tens of MiB.
const THREADS: usize = 4;

fn refused(hook: &Hook, reason: impl Into<String>) -> Error {
    Error::Program { name: hook.program.to_owned(), reason: reason.into() }
}

/// Loads the programs of these hooks, and returns duplicates of their descriptors in the same order.
pub(crate) fn load_all<'a>(ebpf: &mut Ebpf, hooks: &[&'a Hook]) -> Vec<(&'a Hook, Result<OwnedFd>)> {
    let mut found: Vec<Option<&mut Program>> = hooks.iter().map(|_| None).collect();
    for (name, program) in ebpf.programs_mut() {
        if let Some(at) = hooks.iter().position(|hook| hook.program == name) {
            found[at] = Some(program);
        }
    }
    let mut waiting: Vec<_> = found.into_iter().enumerate().collect();
    // Taken from the end: the long programs, which are not those of cgroups, come first.
    waiting.sort_by_key(|(at, _)| (!matches!(hooks[*at].point, AttachPoint::Cgroup(_)), usize::MAX - at));
    let (waiting, loaded) = (Mutex::new(waiting), Mutex::new(Vec::new()));
    let work = || {
        loop {
            let Some((at, program)) = waiting.lock().pop() else { return };
            let fd = match program {
                Some(program) => load(program, hooks[at]),
                None => Err(refused(hooks[at], "the object does not have it")),
            };
            loaded.lock().push((at, fd));
        }
    };
    let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS);
    thread::scope(|scope| {
        for _ in 1..threads {
            scope.spawn(work);
        }
        work();
    });
    let mut loaded = loaded.into_inner();
    loaded.sort_by_key(|(at, _)| *at);
    loaded.into_iter().map(|(at, fd)| (hooks[at], fd)).collect()
}

/// Loads a program, and returns a duplicate of its descriptor.
#[cfg(feature = "trial")]
pub(crate) fn load_one(ebpf: &mut Ebpf, hook: &Hook) -> Result<OwnedFd> {
    match ebpf.program_mut(hook.program) {
        Some(program) => load(program, hook),
        None => Err(refused(hook, "the object does not have it")),
    }
}

fn load(program: &mut Program, hook: &Hook) -> Result<OwnedFd> {
    let explain = |error: ProgramError| match error {
        ProgramError::LoadError { io_error, verifier_log } => {
            let log = verifier_log.to_string();
            // Newer kernels add the statistics of each function, which would displace the cause.
            let lines: Vec<&str> = log.lines().filter(|line| !line.starts_with("subprog ")).collect();
            refused(hook, format!("{io_error}\n{}", lines[lines.len().saturating_sub(40)..].join("\n")))
        }
        other => refused(hook, other.to_string()),
    };
    let fd = match (hook.point, program) {
        (AttachPoint::Cgroup(_), Program::CgroupSockAddr(p)) => {
            let p: &mut CgroupSockAddr = p;
            p.load().map_err(explain)?;
            p.fd().map_err(|e| refused(hook, e.to_string()))?.as_fd().try_clone_to_owned()
        }
        (AttachPoint::Cgroup(_), Program::CgroupSock(p)) => {
            let p: &mut CgroupSock = p;
            p.load().map_err(explain)?;
            p.fd().map_err(|e| refused(hook, e.to_string()))?.as_fd().try_clone_to_owned()
        }
        (AttachPoint::Cgroup(_), Program::SockOps(p)) => {
            let p: &mut SockOps = p;
            p.load().map_err(explain)?;
            p.fd().map_err(|e| refused(hook, e.to_string()))?.as_fd().try_clone_to_owned()
        }
        (AttachPoint::PodCgroup(_), Program::CgroupSkb(p)) => {
            let p: &mut CgroupSkb = p;
            p.load().map_err(explain)?;
            p.fd().map_err(|e| refused(hook, e.to_string()))?.as_fd().try_clone_to_owned()
        }
        (AttachPoint::Xdp, Program::Xdp(p)) => {
            let p: &mut Xdp = p;
            p.load().map_err(explain)?;
            p.fd().map_err(|e| refused(hook, e.to_string()))?.as_fd().try_clone_to_owned()
        }
        (
            AttachPoint::Pod(_) | AttachPoint::Uplink(_) | AttachPoint::Tunnel(_) | AttachPoint::EgressLink,
            Program::SchedClassifier(p),
        ) => {
            let p: &mut SchedClassifier = p;
            p.load().map_err(explain)?;
            p.fd().map_err(|e| refused(hook, e.to_string()))?.as_fd().try_clone_to_owned()
        }
        _ => return Err(refused(hook, "it has another type in the object")),
    };
    fd.map_err(|e| refused(hook, e.to_string()))
}

/// The sizes that new LRU maps get on this machine, by their names.
pub(crate) fn lru_sizes() -> Result<[(&'static str, u32); 2]> {
    let online = aya::util::online_cpus().map_err(|(path, source)| Error::File {
        action: "cannot read",
        path: path.into(),
        source,
    })?;
    Ok(lru_maps(online.len()))
}
