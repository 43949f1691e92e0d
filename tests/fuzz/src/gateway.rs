//! The targets for the gateway's own parsers. A ClientHello is parsed by rustls, and HTTP/2 by hyper.

use bytes::Bytes;
use skep_gateway::target;
use skep_gateway::wire::framing::Breaks;
use skep_gateway::wire::paths::Frames;
use skep_gateway::wire::{request, response::Head};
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
        assert_eq!(
            Path::new(&path.normal).as_ref().map(|again| (&again.normal, &again.lenient)),
            Ok((&path.normal, &path.lenient))
        );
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

pub(crate) const REQUESTS: &[&[u8]] = &[
    b"\r\nPOST /a?q=\"\xe9\" HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\nab",
    b"PUT http://a/b HTTP/1.0\nTransfer-Encoding: chunked\n\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x07\x01\x05\0\0\0\x01\x82\x04\x03/?>\x87",
];

/// No target with a line break is passed on, and a frame of HTTP/2 is replaced by a whole one.
pub(crate) fn request(bytes: &[u8]) {
    if let Ok(Some(head)) = request::Head::read(&mut Bytes::copy_from_slice(bytes)) {
        assert!(head.form.target.unwrap_or_default().iter().all(|byte| *byte > b' '));
    }
    if let (kept, Some((old, new))) = Frames::default().pass(bytes) {
        assert!(kept + old <= bytes.len());
        assert_eq!(u32::from_be_bytes([0, new[0], new[1], new[2]]) as usize + 9, new.len());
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
        while let Some(frame) =
            framing.as_mut().map_or(Ok(None), |framing| framing.read(&mut input, Breaks::Lenient)).ok()?
        {
            body.extend(frame.into_data().unwrap_or_default());
        }
    }
    Some((body, input))
}
