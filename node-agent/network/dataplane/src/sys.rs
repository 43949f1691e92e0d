//! The `bpf(2)` commands that the loader library lacks for pinned objects (`include/uapi/linux/bpf.h`), one per
//! function, and a few other system calls.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use aya_obj::generated::bpf_cmd;

/// `struct bpf_link_info` for links of cgroups and interfaces; all other bytes stay zero.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkInfo {
    /// `enum bpf_link_type`.
    pub(crate) kind: u32,
    /// ID of the link.
    pub(crate) id: u32,
    /// ID of the program.
    pub(crate) prog_id: u32,
    pad: u32,
    /// Cgroup link: ID of the cgroup. TCX or XDP link: index of the interface (zero if it is gone), and for TCX the type
    /// of attachment.
    words: [u32; 12],
}

impl LinkInfo {
    /// ID of the cgroup, for a cgroup link.
    pub(crate) fn cgroup_id(&self) -> u64 {
        let [a, b, ..] = self.words;
        let mut bytes = [0; 8];
        bytes[..4].copy_from_slice(&a.to_ne_bytes());
        bytes[4..].copy_from_slice(&b.to_ne_bytes());
        u64::from_ne_bytes(bytes)
    }

    /// Index of the interface, for a TCX or XDP link; zero if the interface is gone.
    pub(crate) fn ifindex(&self) -> u32 {
        self.words[0]
    }

    /// `enum bpf_attach_type`, for a TCX link.
    pub(crate) fn attach_type(&self) -> u32 {
        self.words[1]
    }
}

fn bpf<T>(cmd: bpf_cmd, attr: &mut T) -> io::Result<i32> {
    let (number, size) = (cmd as libc::c_long, size_of::<T>());
    // SAFETY: attr is a #[repr(C)] prefix of union bpf_attr for this command, valid and writable for its whole
    // size, and pointers in it were taken from live values by the callers below.
    #[allow(unsafe_code)]
    let ret = unsafe { libc::syscall(libc::SYS_bpf, number, std::ptr::from_mut(attr), size) };
    if ret < 0 { Err(io::Error::last_os_error()) } else { Ok(ret as i32) }
}

fn owned(fd: i32) -> OwnedFd {
    // SAFETY: the kernel created this descriptor for the caller (close-on-exec), and nothing else owns it.
    #[allow(unsafe_code)]
    unsafe {
        OwnedFd::from_raw_fd(fd)
    }
}

#[repr(C)]
struct ObjAttr {
    pathname: u64,
    fd: u32,
    flags: u32,
}

fn path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// Opens a pinned object.
pub(crate) fn obj_get(at: &Path) -> io::Result<OwnedFd> {
    let at = path(at)?;
    let mut attr = ObjAttr { pathname: at.as_ptr() as u64, fd: 0, flags: 0 };
    bpf(bpf_cmd::BPF_OBJ_GET, &mut attr).map(owned)
}

/// Pins an object at a path that does not exist yet.
pub(crate) fn obj_pin(fd: BorrowedFd<'_>, at: &Path) -> io::Result<()> {
    let at = path(at)?;
    let mut attr = ObjAttr { pathname: at.as_ptr() as u64, fd: fd.as_raw_fd() as u32, flags: 0 };
    bpf(bpf_cmd::BPF_OBJ_PIN, &mut attr).map(drop)
}

/// Creates a link to attach a program: `target` is a cgroup's descriptor or an interface's index.
pub(crate) fn link_create(
    prog: BorrowedFd<'_>,
    target: u32,
    attach_type: u32,
    flags: u32,
) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Attr {
        prog_fd: u32,
        target: u32,
        attach_type: u32,
        flags: u32,
        relative: u32,
        pad: u32,
        expected_revision: u64,
    }
    let prog_fd = prog.as_raw_fd() as u32;
    let mut attr = Attr { prog_fd, target, attach_type, flags, relative: 0, pad: 0, expected_revision: 0 };
    bpf(bpf_cmd::BPF_LINK_CREATE, &mut attr).map(owned)
}

/// Replaces the program of a link atomically.
pub(crate) fn link_update(link: BorrowedFd<'_>, prog: BorrowedFd<'_>) -> io::Result<()> {
    let mut attr = [link.as_raw_fd() as u32, prog.as_raw_fd() as u32, 0, 0];
    bpf(bpf_cmd::BPF_LINK_UPDATE, &mut attr).map(drop)
}

/// ID of the link whose program runs first on an interface, for a type of TCX attachment; zero if that program has no
/// link.
pub(crate) fn first_tcx_link(ifindex: u32, attach_type: u32) -> io::Result<u32> {
    #[repr(C)]
    struct Attr {
        ifindex: u32,
        attach_type: u32,
        query_flags: u32,
        attach_flags: u32,
        programs: u64,
        count: u32,
        pad: u32,
        program_flags: u64,
        links: u64,
        link_flags: u64,
        revision: u64,
    }
    let (mut program, mut link) = (0_u32, 0_u32);
    let mut attr = Attr {
        ifindex,
        attach_type,
        query_flags: 0,
        attach_flags: 0,
        programs: std::ptr::from_mut(&mut program) as u64,
        count: 1,
        pad: 0,
        program_flags: 0,
        links: std::ptr::from_mut(&mut link) as u64,
        link_flags: 0,
        revision: 0,
    };
    match bpf(bpf_cmd::BPF_PROG_QUERY, &mut attr) {
        Ok(_) => Ok(link),
        // There are more programs than the one that was asked for.
        Err(e) if e.raw_os_error() == Some(libc::ENOSPC) => Ok(link),
        Err(e) => Err(e),
    }
}

/// Detaches a link, even if others have it open.
pub(crate) fn link_detach(link: BorrowedFd<'_>) -> io::Result<()> {
    let mut attr = [link.as_raw_fd() as u32];
    bpf(bpf_cmd::BPF_LINK_DETACH, &mut attr).map(drop)
}

/// Information about a link.
pub(crate) fn link_info(link: BorrowedFd<'_>) -> io::Result<LinkInfo> {
    let mut info = LinkInfo::default();
    info_of(link, size_of::<LinkInfo>() as u32, std::ptr::from_mut(&mut info) as u64)?;
    Ok(info)
}

/// The name of an interface's driver (`ETHTOOL_GDRVINFO`).
pub(crate) fn driver_name(interface: &str) -> io::Result<String> {
    /// `struct ethtool_drvinfo`, of which only the driver's name is used.
    #[repr(C)]
    struct Info {
        command: u32,
        driver: [u8; 32],
        rest: [u8; 160],
    }
    /// `struct ifreq` with a pointer.
    #[repr(C)]
    struct Request {
        name: [u8; libc::IFNAMSIZ],
        data: *mut Info,
        rest: [u8; 16],
    }
    let mut name = [0; libc::IFNAMSIZ];
    let bytes = interface.as_bytes();
    name.get_mut(..bytes.len()).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(bytes);
    let mut info = Info { command: 3, driver: [0; 32], rest: [0; 160] };
    let mut request = Request { name, data: &raw mut info, rest: [0; 16] };
    // Any socket will do.
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    // SAFETY: the request has the kernel's size, and points to a live struct for this command.
    #[allow(unsafe_code)]
    let ret = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) };
    if ret < 0 {
        return Err(io::Error::last_os_error());
    }
    let end = info.driver.iter().position(|b| *b == 0).unwrap_or(info.driver.len());
    Ok(String::from_utf8_lossy(&info.driver[..end]).into_owned())
}

/// The MTU of an interface (`SIOCGIFMTU`).
pub(crate) fn mtu(interface: &str) -> io::Result<u32> {
    /// `struct ifreq` with a number.
    #[repr(C)]
    struct Request {
        name: [u8; libc::IFNAMSIZ],
        mtu: i32,
        rest: [u8; 20],
    }
    let mut request = Request { name: [0; libc::IFNAMSIZ], mtu: 0, rest: [0; 20] };
    let bytes = interface.as_bytes();
    request.name.get_mut(..bytes.len()).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(bytes);
    // Any socket will do.
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    // SAFETY: the request is live, and has the kernel's size.
    #[allow(unsafe_code)]
    let ret = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFMTU, &raw mut request) };
    if ret < 0 { Err(io::Error::last_os_error()) } else { Ok(request.mtu.unsigned_abs()) }
}

/// Lets the kernel write information about an object to `len` bytes at `info`.
fn info_of(fd: BorrowedFd<'_>, len: u32, info: u64) -> io::Result<()> {
    #[repr(C)]
    struct Attr {
        fd: u32,
        len: u32,
        info: u64,
    }
    let mut attr = Attr { fd: fd.as_raw_fd() as u32, len, info };
    bpf(bpf_cmd::BPF_OBJ_GET_INFO_BY_FD, &mut attr).map(drop)
}

/// The cookie of the calling thread's network namespace (`SO_NETNS_COOKIE`, Linux 5.14).
pub(crate) fn netns_cookie() -> io::Result<u64> {
    // Any socket will do.
    cookie(std::os::unix::net::UnixDatagram::unbound()?.as_fd(), libc::SO_NETNS_COOKIE)
}

/// The cookie of a socket.
pub(crate) fn socket_cookie(socket: BorrowedFd<'_>) -> io::Result<u64> {
    cookie(socket, libc::SO_COOKIE)
}

fn cookie(socket: BorrowedFd<'_>, option: libc::c_int) -> io::Result<u64> {
    let (mut cookie, mut len) = (0_u64, size_of::<u64>() as libc::socklen_t);
    // SAFETY: both pointers are to live values of these sizes.
    #[allow(unsafe_code)]
    let ret = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            option,
            std::ptr::from_mut(&mut cookie).cast(),
            &raw mut len,
        )
    };
    if ret == 0 { Ok(cookie) } else { Err(io::Error::last_os_error()) }
}

/// A duplicate of another process's descriptor (`pidfd_getfd`, Linux 5.6). Needs the right to trace that process.
pub(crate) fn duplicate(process: u32, fd: RawFd) -> io::Result<OwnedFd> {
    let open = |call, first: libc::c_long, second: libc::c_long| {
        // SAFETY: both calls take only numbers, and return a new descriptor.
        #[allow(unsafe_code)]
        let ret = unsafe { libc::syscall(call, first, second, 0_u32) };
        if ret < 0 { Err(io::Error::last_os_error()) } else { Ok(owned(ret as i32)) }
    };
    let process = open(libc::SYS_pidfd_open, process.into(), 0)?;
    open(libc::SYS_pidfd_getfd, process.as_raw_fd().into(), fd.into())
}

/// Reads up to `count` entries of a map from `at` on; returns their number and where to continue, `None` at the end.
/// Fails with `ENOSPC` if the next bucket has more entries.
pub(crate) fn lookup_batch(
    map: BorrowedFd<'_>,
    at: Option<u32>,
    keys: &mut [u8],
    values: &mut [u8],
    count: u32,
) -> io::Result<(u32, Option<u32>)> {
    #[repr(C)]
    struct Attr {
        from: u64,
        to: u64,
        keys: u64,
        values: u64,
        count: u32,
        map: u32,
        element_flags: u64,
        flags: u64,
    }
    let from = at.unwrap_or_default();
    let mut to = 0_u32;
    let mut attr = Attr {
        from: if at.is_some() { std::ptr::from_ref(&from) as u64 } else { 0 },
        to: std::ptr::from_mut(&mut to) as u64,
        keys: keys.as_mut_ptr() as u64,
        values: values.as_mut_ptr() as u64,
        count,
        map: map.as_raw_fd() as u32,
        element_flags: 0,
        flags: 0,
    };
    match bpf(bpf_cmd::BPF_MAP_LOOKUP_BATCH, &mut attr) {
        Ok(_) => Ok((attr.count, Some(to))),
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok((attr.count, None)),
        Err(e) => Err(e),
    }
}

/// Type and sizes of a map (`struct bpf_map_info`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MapDef {
    /// `enum bpf_map_type`.
    pub(crate) kind: u32,
    /// Size of a key.
    pub(crate) key_size: u32,
    /// Size of a value.
    pub(crate) value_size: u32,
    /// Maximum number of entries.
    pub(crate) max_entries: u32,
    /// `BPF_F_*` flags.
    pub(crate) flags: u32,
}

/// Reads the type and sizes of a map.
pub(crate) fn map_def(map: BorrowedFd<'_>) -> io::Result<MapDef> {
    // type, ID, key size, value size, entries, flags
    let mut info = [0_u32; 6];
    let len = size_of_val(&info) as u32;
    info_of(map, len, std::ptr::from_mut(&mut info) as u64)?;
    let [kind, _, key_size, value_size, max_entries, flags] = info;
    Ok(MapDef { kind, key_size, value_size, max_entries, flags })
}

/// Creates a map. The kernel keeps the first 15 bytes of its name.
pub(crate) fn map_create(name: &str, def: &MapDef) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Attr {
        /// Type, key size, value size, entries, flags, inner map, NUMA node.
        numbers: [u32; 7],
        name: [u8; 16],
    }
    let numbers = [def.kind, def.key_size, def.value_size, def.max_entries, def.flags, 0, 0];
    let mut attr = Attr { numbers, name: [0; 16] };
    attr.name.iter_mut().zip(name.bytes().take(15)).for_each(|(to, byte)| *to = byte);
    bpf(bpf_cmd::BPF_MAP_CREATE, &mut attr).map(owned)
}

#[repr(C)]
struct ElementAttr {
    map: u32,
    pad: u32,
    key: u64,
    /// The value, or the buffer for the next key.
    value: u64,
    flags: u64,
}

fn element(map: BorrowedFd<'_>, key: Option<&[u8]>, value: u64, flags: u64) -> ElementAttr {
    let key = key.map_or(0, |key| key.as_ptr() as u64);
    ElementAttr { map: map.as_raw_fd() as u32, pad: 0, key, value, flags }
}

fn absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        Err(e) => Err(e),
    }
}

/// The key after this one, or the first key; `None` at the end. `size` is the key size of the map.
pub(crate) fn next_key(map: BorrowedFd<'_>, key: Option<&[u8]>, size: usize) -> io::Result<Option<Vec<u8>>> {
    let mut next = vec![0_u8; size];
    let mut attr = element(map, key, next.as_mut_ptr() as u64, 0);
    Ok(absent(bpf(bpf_cmd::BPF_MAP_GET_NEXT_KEY, &mut attr))?.map(|_| next))
}

/// The value of a key; `width` is the size of the value, for all CPUs in a per-CPU map.
pub(crate) fn lookup(map: BorrowedFd<'_>, key: &[u8], width: usize) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0_u8; width];
    let mut attr = element(map, Some(key), value.as_mut_ptr() as u64, 0);
    Ok(absent(bpf(bpf_cmd::BPF_MAP_LOOKUP_ELEM, &mut attr))?.map(|_| value))
}

/// Writes an entry; key and value must have the map's sizes.
pub(crate) fn update(map: BorrowedFd<'_>, key: &[u8], value: &[u8], flags: u64) -> io::Result<()> {
    let mut attr = element(map, Some(key), value.as_ptr() as u64, flags);
    bpf(bpf_cmd::BPF_MAP_UPDATE_ELEM, &mut attr).map(drop)
}

/// Removes an entry; false if it is missing.
pub(crate) fn delete(map: BorrowedFd<'_>, key: &[u8]) -> io::Result<bool> {
    let mut attr = element(map, Some(key), 0, 0);
    absent(bpf(bpf_cmd::BPF_MAP_DELETE_ELEM, &mut attr)).map(|found| found.is_some())
}

/// Waits until all programs that are running now have ended: `MEMBARRIER_CMD_GLOBAL` waits for an RCU grace period,
/// under which BPF programs run.
pub(crate) fn wait_for_programs() -> io::Result<()> {
    /// `enum membarrier_cmd`.
    const GLOBAL: libc::c_long = 1;
    // SAFETY: the call takes three numbers.
    #[allow(unsafe_code)]
    let ret = unsafe { libc::syscall(libc::SYS_membarrier, GLOBAL, 0_u32, 0) };
    if ret < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The monotonic clock that programs use (`bpf_ktime_get_ns`).
pub(crate) fn monotonic() -> io::Result<std::time::Duration> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a live value that the kernel fills.
    #[allow(unsafe_code)]
    let ret = unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    if ret != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(std::time::Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Loads a program and unloads it at once; returns the verifier's statistics. `btf` is the ID of its types, by which the verifier knows
/// global functions.
#[cfg(feature = "trial")]
pub(crate) fn prog_load(
    kind: u32,
    attach_type: u32,
    name: &std::ffi::CStr,
    function: &aya_obj::Function,
    btf: u32,
) -> io::Result<String> {
    /// Only statistics (`BPF_LOG_STATS`).
    const STATS: u32 = 4;
    #[repr(C)]
    struct Attr {
        kind: u32,
        count: u32,
        instructions: u64,
        license: u64,
        log_level: u32,
        log_size: u32,
        log: u64,
        kernel: u32,
        flags: u32,
        name: [u8; 16],
        ifindex: u32,
        attach_type: u32,
        btf: RawFd,
        function_size: u32,
        functions: u64,
        function_count: u32,
        line_size: u32,
    }
    let btf = owned(bpf(bpf_cmd::BPF_BTF_GET_FD_BY_ID, &mut [btf, 0, 0])?);
    let (instructions, functions) = (&function.instructions, &function.func_info.func_info);
    let mut log = vec![0_u8; 64 * 1024];
    let mut short = [0_u8; 16];
    let named = name.to_bytes();
    let len = named.len().min(15);
    short[..len].copy_from_slice(&named[..len]);
    let mut attr = Attr {
        kind,
        count: instructions.len() as u32,
        instructions: instructions.as_ptr() as u64,
        license: c"GPL".as_ptr() as u64,
        log_level: STATS,
        log_size: log.len() as u32,
        log: log.as_mut_ptr() as u64,
        kernel: 0,
        flags: 0,
        name: short,
        ifindex: 0,
        attach_type,
        btf: btf.as_raw_fd(),
        function_size: function.func_info_rec_size as u32,
        functions: functions.as_ptr() as u64,
        function_count: functions.len() as u32,
        line_size: 0,
    };
    drop(owned(bpf(bpf_cmd::BPF_PROG_LOAD, &mut attr)?));
    let end = log.iter().position(|b| *b == 0).unwrap_or(log.len());
    Ok(String::from_utf8_lossy(&log[..end]).into_owned())
}
