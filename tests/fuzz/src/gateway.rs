//! The targets for the gateway's own parsers. A ClientHello is parsed by rustls, and a request by hyper.

use bytes::Bytes;
use skep_gateway::framing::Head;
use skep_gateway::target;
use skep_routes::path::Path;

pub(crate) const TARGETS: &[&[u8]] =
    &[b"/a/./b/../c//d%2e%2E/%41%2f\\;x=y/%c3%a9", b"/..;/%2e%2e%2f", b"Example.com.:443", b"[fd00::1]:80"];

pub(crate) const RESPONSES: &[&[u8]] = &[
    b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nConnection: close, x\r\nX: 1\r\n\r\nabcrest",
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nab\r\nA\r\n0123456789\r\n0\r\nt: 1\r\n\r\nrest",
    b"HTTP/1.0 304\n\n",
];

/// Normal forms of paths and hosts are their own normal forms, and have nothing that ends or leaves a path.
pub(crate) fn target(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(path) = Path::new(&text) {
        assert_eq!(Path::new(&path.normal).as_ref(), Ok(&path));
        assert!(path.normal.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#\\".contains(&byte)));
        for reading in [Some(&*path.normal), path.lenient.as_deref()].into_iter().flatten() {
            assert!(
                !reading.contains("//") && !reading.split('/').any(|segment| matches!(segment, "." | ".."))
            );
        }
    }
    if let Ok(host) = target::host(&text) {
        assert_eq!(target::host(&host).as_deref(), Ok(&*host));
    }
}

/// A response has the same body and the same end however it is split.
pub(crate) fn response(bytes: &[u8]) {
    assert_eq!(read(bytes, usize::MAX), read(bytes, 7));
}

/// The body and what follows it; `None` for a malformed response.
fn read(bytes: &[u8], size: usize) -> Option<(Vec<u8>, Bytes)> {
    let (mut input, mut framing, mut body) = (Bytes::new(), None, Vec::new());
    for piece in bytes.chunks(size) {
        input = [&input, piece].concat().into();
        if framing.is_none() {
            framing = Head::read(&mut input, false).ok()?.map(|head| head.framing);
        }
        while let Some(frame) = framing.as_mut().map_or(Ok(None), |framing| framing.read(&mut input)).ok()? {
            body.extend(frame.into_data().unwrap_or_default());
        }
    }
    Some((body, input))
}
