//! Records all changes of this process below a directory, in the order in which they take effect, or lets them fail.
//!
//! The functions of the C library that change files are replaced in the test program. So it also has those that libraries make.

use std::{
    ffi::{CStr, OsStr},
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use libc::{c_char, c_int, c_long, c_uint, c_void, mode_t, off64_t, size_t, ssize_t};

/// A change of the file system, or a note of the test.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    MakeDir {
        path: PathBuf,
    },
    Write {
        path: PathBuf,
        offset: u64,
        data: Vec<u8>,
    },
    SetLength {
        path: PathBuf,
        length: u64,
    },
    /// Of a file or a directory.
    Sync {
        path: PathBuf,
    },
    /// Written to the disk, which may still have it in a cache that needs power.
    Flush {
        path: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Remove {
        path: PathBuf,
    },
    /// A write was acknowledged.
    Acknowledge {
        writer: u64,
        number: u64,
        revision: u64,
    },
}

/// A fault of the disk.
pub(crate) struct Failure {
    /// The `errno` of the operations that fail.
    pub(crate) error: c_int,
    /// Whether all later operations that need space fail as well.
    pub(crate) lasts: bool,
    /// Tells from each change, without its data, whether it is the first one that fails.
    pub(crate) begins: Box<dyn FnMut(&Change) -> bool + Send>,
}

struct Recording {
    root: PathBuf,
    changes: Vec<Change>,
    failure: Option<Failure>,
}

impl Recording {
    /// The error with which a change fails, if it does.
    fn error(&mut self, change: &Change) -> Option<c_int> {
        let mut failure = self.failure.take()?;
        let error = (failure.begins)(change).then_some(failure.error);
        if error.is_some() {
            failure.begins =
                Box::new(|change| matches!(change, Change::Write { .. } | Change::MakeDir { .. }));
        }
        self.failure = (error.is_none() || failure.lasts).then_some(failure);
        error
    }
}

static RECORDING: Mutex<Option<Recording>> = Mutex::new(None);
/// Locked during a recording.
static ALONE: Mutex<()> = Mutex::new(());
/// So that nothing is looked up otherwise.
static IS_ON: AtomicBool = AtomicBool::new(false);

fn lock() -> MutexGuard<'static, Option<Recording>> {
    RECORDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records changes below a directory from now on. Another recording waits until the guard is dropped.
pub(crate) fn start(root: &Path) -> MutexGuard<'static, ()> {
    let alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    *lock() = Some(Recording { root: root.to_path_buf(), changes: Vec::new(), failure: None });
    IS_ON.store(true, Ordering::SeqCst);
    alone
}

/// Lets changes fail until the recording ends.
pub(crate) fn fail(failure: Failure) {
    lock().as_mut().unwrap().failure = Some(failure);
}

/// Ends the recording.
pub(crate) fn stop() -> Vec<Change> {
    IS_ON.store(false, Ordering::SeqCst);
    lock().take().map_or_else(Vec::new, |recording| recording.changes)
}

/// Records something that is not a change of the file system.
pub(crate) fn note(change: Change) {
    if let Some(recording) = &mut *lock() {
        recording.changes.push(change);
    }
}

/// Makes a system call; records it if it changes something below the root.
#[allow(unsafe_code)]
fn record(
    path: impl FnOnce() -> Option<PathBuf>,
    call: impl FnOnce() -> c_long,
    change: impl Fn(PathBuf, c_long) -> Change,
) -> c_long {
    if !IS_ON.load(Ordering::SeqCst) {
        return call();
    }
    let path = path();
    let mut recording = lock();
    let is_below =
        |path: &PathBuf| recording.as_ref().is_some_and(|recording| path.starts_with(&recording.root));
    let Some(path) = path.filter(is_below) else {
        drop(recording);
        return call();
    };
    if let Some(error) = recording.as_mut().and_then(|recording| recording.error(&change(path.clone(), 0))) {
        drop(recording);
        // SAFETY: the address of this thread's `errno`.
        unsafe { *libc::__errno_location() = error };
        return -1;
    }
    // While it is locked, so that the order is right.
    let result = call();
    if let Some(recording) = recording.as_mut().filter(|_| result >= 0) {
        recording.changes.push(change(path, result));
    }
    result
}

/// The path of an open file.
fn path_of(file: c_int) -> Option<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{file}")).ok()
}

/// The path of a name in an open directory.
///
/// # Safety
/// `name` must be a string of C.
#[allow(unsafe_code)]
unsafe fn path_in(dir: c_int, name: *const c_char) -> Option<PathBuf> {
    // SAFETY: as above.
    let name = unsafe { CStr::from_ptr(name) };
    let name = Path::new(OsStr::from_bytes(name.to_bytes()));
    if name.is_absolute() { Some(name.to_path_buf()) } else { Some(path_of(dir)?.join(name)) }
}

/// # Safety
/// `length` bytes at `data` must be readable.
#[allow(unsafe_code)]
unsafe fn bytes(data: *const c_void, length: c_long) -> Vec<u8> {
    if length == 0 {
        return Vec::new();
    }
    // SAFETY: as above.
    unsafe { std::slice::from_raw_parts(data.cast::<u8>(), length as usize) }.to_vec()
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn write(file: c_int, data: *const c_void, length: size_t) -> ssize_t {
    // SAFETY: the caller's arguments, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_write, file, data, length) };
    let change = |path, written: c_long| {
        // SAFETY: it changes nothing.
        let end = unsafe { libc::lseek64(file, 0, libc::SEEK_CUR) };
        // SAFETY: so many bytes have been written.
        Change::Write { path, offset: (end - written) as u64, data: unsafe { bytes(data, written) } }
    };
    record(|| path_of(file), call, change) as ssize_t
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(file: c_int, data: *const c_void, length: size_t, offset: off64_t) -> ssize_t {
    // SAFETY: the caller's arguments, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_pwrite64, file, data, length, offset) };
    let change = |path, written: c_long| {
        // SAFETY: so many bytes have been written.
        Change::Write { path, offset: offset as u64, data: unsafe { bytes(data, written) } }
    };
    record(|| path_of(file), call, change) as ssize_t
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn ftruncate64(file: c_int, length: off64_t) -> c_int {
    // SAFETY: the caller's arguments, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_ftruncate, file, length) };
    record(|| path_of(file), call, |path, _| Change::SetLength { path, length: length as u64 }) as c_int
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(file: c_int) -> c_int {
    // SAFETY: the caller's argument, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_fsync, file) };
    record(|| path_of(file), call, |path, _| Change::Sync { path }) as c_int
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(file: c_int) -> c_int {
    // SAFETY: the caller's argument, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_fdatasync, file) };
    record(|| path_of(file), call, |path, _| Change::Sync { path }) as c_int
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn sync_file_range(file: c_int, offset: off64_t, length: off64_t, flags: c_uint) -> c_int {
    // SAFETY: the caller's arguments, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_sync_file_range, file, offset, length, flags) };
    record(|| path_of(file), call, |path, _| Change::Flush { path }) as c_int
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let here = libc::AT_FDCWD;
    // SAFETY: the caller's arguments, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_renameat2, here, from, here, to, 0) };
    // SAFETY: the caller's arguments.
    let paths = unsafe { (path_in(here, from), path_in(here, to)) };
    let to = paths.1.unwrap_or_default();
    record(|| paths.0, call, |from, _| Change::Rename { from, to: to.clone() }) as c_int
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn unlinkat(dir: c_int, name: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the caller's arguments, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_unlinkat, dir, name, flags) };
    // SAFETY: the caller's arguments.
    record(|| unsafe { path_in(dir, name) }, call, |path, _| Change::Remove { path }) as c_int
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: the caller's argument.
    unsafe { unlinkat(libc::AT_FDCWD, path, 0) }
}

#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn mkdir(path: *const c_char, mode: mode_t) -> c_int {
    let here = libc::AT_FDCWD;
    // SAFETY: the caller's arguments, for the system call that the replaced function makes.
    let call = || unsafe { libc::syscall(libc::SYS_mkdirat, here, path, mode) };
    // SAFETY: the caller's argument.
    record(|| unsafe { path_in(here, path) }, call, |path, _| Change::MakeDir { path }) as c_int
}
