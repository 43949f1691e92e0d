//! The calls of the system that have no safe wrapper. Those of nix refuse real-time signals, with which systemd is stopped.
#![allow(unsafe_code)]

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::sys::signal::Signal;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use nix::sys::stat::Mode;
use nix::unistd::ForkResult;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus};

/// Copies this process, which must not have started a thread yet.
pub(crate) fn fork() -> nix::Result<ForkResult> {
    // SAFETY: the only caller runs before any thread is started, so no lock is held in the copy.
    unsafe { nix::unistd::fork() }
}

/// Collects a child that has ended, without waiting for one.
pub(crate) fn reap() -> Option<(u32, ExitStatus)> {
    let mut status = 0;
    // SAFETY: the call writes one integer.
    let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
    (pid > 0).then(|| (pid.cast_unsigned(), ExitStatus::from_raw(status)))
}

/// Sends a signal to one process.
pub(crate) fn kill(pid: u32, signal: u32) -> nix::Result<()> {
    // Other numbers stand for groups of processes.
    let pid = i32::try_from(pid).ok().filter(|pid| *pid > 0).ok_or(Errno::ESRCH)?;
    // SAFETY: the call takes no pointer.
    Errno::result(unsafe { libc::kill(pid, signal.cast_signed()) }).map(drop)
}

/// Lets the kernel kill a command's process when the calling thread ends. Its own children live on.
pub(crate) fn end_with_parent(command: &mut Command) {
    // SAFETY: the closure makes one system call, and allocates nothing.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };
}

/// Gives a command's process this rank for the OOM killer, if the kernel allows it.
pub(crate) fn set_oom_score(command: &mut Command, score: i64) {
    let score = score.to_string();
    let set = move || {
        let file = nix::fcntl::open(c"/proc/self/oom_score_adj", OFlag::O_WRONLY, Mode::empty());
        let _ = file.and_then(|file| nix::unistd::write(file, score.as_bytes()));
        Ok(())
    };
    // SAFETY: the closure makes three system calls, and allocates nothing.
    unsafe { command.pre_exec(set) };
}

/// Whether a pipe has bytes that nobody has read.
pub(crate) fn has_unread(pipe: BorrowedFd<'_>) -> bool {
    let mut count: libc::c_int = 0;
    // SAFETY: this request writes one integer.
    unsafe { libc::ioctl(pipe.as_raw_fd(), libc::FIONREAD, &raw mut count) == 0 && count > 0 }
}

/// Sets the size of a terminal.
pub(crate) fn resize(terminal: BorrowedFd<'_>, columns: u16, rows: u16) -> nix::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: this request reads one `winsize`.
    Errno::result(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) }).map(drop)
}

/// Takes the file that a peer has sent through a socket.
pub(crate) fn receive_file(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let (mut name, mut control) = ([0; 256], nix::cmsg_space!(RawFd));
    let mut parts = [IoSliceMut::new(&mut name)];
    let message =
        recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let file = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::ScmRights(files) => files.first().copied(),
        _ => None,
    });
    // SAFETY: the kernel has just opened the descriptor for this process.
    file.map(|file| unsafe { OwnedFd::from_raw_fd(file) }).ok_or(io::ErrorKind::UnexpectedEof.into())
}

/// Lets all threads allocate from one heap, since the allocator would keep another one for each thread that has ever run.
pub(crate) fn use_one_heap() {
    // SAFETY: the call takes no pointer.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Returns the free pages of the heap to the kernel.
pub(crate) fn trim_heap() {
    // SAFETY: the call takes no pointer.
    unsafe { libc::malloc_trim(0) };
}
