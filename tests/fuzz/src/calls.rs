//! The targets for the decoders of calls. In an input, a tilde passes the turn to the other side; the client begins.

use skep_protocols::{Call, Connection, Findings, Segment, Side, tls};

pub(crate) const HTTP2: &[&[u8]] = &[
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x07\x01\x05\0\0\0\x01\x82\x86\x44\x03/a?~\0\0\x01\x01\x04\0\0\0\x01\x88\0\0\x01\0\x01\0\0\0\x01x",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x07\x01\0\0\0\0\x01\x83\x44\x04/a/b\0\0\x12\x09\x04\0\0\0\x01\x5f\x10application/grpc\
      ~\0\0\x01\x01\x04\0\0\0\x01\x88\0\0\x0f\x01\x05\0\0\0\x01\x40\x0bgrpc-status\x015~\0\0\x03\x01\x04\0\0\0\x03\x83\xbf\xbe\0\0\x04\x03\0\0\0\0\x03\0\0\0\x08",
];
pub(crate) const POSTGRESQL: &[&[u8]] = &[
    b"\0\0\0\x08\x04\xd2\x16\x2f~N~\0\0\0\x09\0\x03\0\0\0~R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I~Q\0\0\0\x0bselect\0~E\0\0\0\x0cC42601\0\0Z\0\0\0\x05I",
    b"\0\0\0\x09\0\x03\0\0\0~Z\0\0\0\x05I~P\0\0\0\x0bs\0copy\0B\0\0\0\x07\0s\0E\0\0\0\x05\0S\0\0\0\x04~1\0\0\0\x04C\0\0\0\x09COPY\0Z\0\0\0\x05I",
];
pub(crate) const MYSQL: &[&[u8]] = &[
    b"~\x03\0\0\0\x0a8\0~\x04\0\0\x01\x01\x02\0\0~\x07\0\0\x02\0\0\0\x02\0\0\0~\x07\0\0\0\x03select\
      ~\x01\0\0\x01\x01\x01\0\0\x02\x03\x05\0\0\x03\xfe\0\0\x02\0\x01\0\0\x04\0\x05\0\0\x05\xfe\0\0\x02\0",
    b"~\x03\0\0\0\x0a8\0~\x04\0\0\x01\x01\x02\0\0~\x07\0\0\x02\0\0\0\x02\0\0\0~\x03\0\0\0\x16do~\x09\0\0\x01\0\x01\0\0\0\0\0\x01\0\x01\0\0\x02\x03\
      ~\x0a\0\0\0\x17\x01\0\0\0\0\x01\0\0\0~\x03\0\0\x01\xff\x28\x04",
];
pub(crate) const REDIS: &[&[u8]] = &[
    b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*1\r\n$4\r\nEXEC\r\n~$1\r\nb\r\n*2\r\n-ERR a\r\n:1\r\n",
    b"PING\r\n*2\r\n$6\r\nCLIENT\r\n$2\r\nID\r\n~|1\r\n+a\r\n_\r\n%1\r\n+a\r\n=1\r\nb\r\n>1\r\n+a\r\n-NOAUTH a\r\n",
];
pub(crate) const TLS: &[&[u8]] =
    &[b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03rrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrr\0\0\x02\x13\x01\x01\0\0\x0c\0\0\0\x08\0\x06\0\0\x03a.b"];

/// The calls are the same however the input is split, unless it is invalid. It is also read as the middle of a connection.
pub(crate) fn run(input: &[u8]) {
    if let (Some(whole), Some(split)) = (calls(input, usize::MAX, Some(1)), calls(input, 3, Some(1))) {
        assert_eq!(whole, split);
    }
    let second_turn = input.splitn(3, |byte| *byte == b'~').last().unwrap_or_default();
    calls(second_turn, usize::MAX, None);
}

pub(crate) fn client_hello(input: &[u8]) {
    assert!(tls::server_name(input).is_none_or(|name| name.len() < input.len()));
}

/// The calls of an input in segments of this size. `None` if there are none, or if bytes could not be decoded.
fn calls(input: &[u8], size: usize, origin: Option<u32>) -> Option<Vec<Call>> {
    let (mut connection, mut next, mut all, mut missed) = (None, [1_u32; 2], Vec::new(), 0);
    for (turn, side) in
        input.split(|byte| *byte == b'~').zip([Side::Client, Side::Server].into_iter().cycle())
    {
        for bytes in turn.chunks(size) {
            let segment =
                Segment { side, seq: next[side as usize], ack: next[1 - side as usize], at: 0, bytes };
            next[side as usize] += bytes.len() as u32;
            let mut found = Findings::default();
            connection.get_or_insert_with(|| Connection::new(&segment, origin)).read(&segment, &mut found);
            missed += found.missed_bytes;
            all.extend(found.calls.into_iter().flat_map(|(call, count)| vec![call; count as usize]));
        }
    }
    connection?.close(&mut Findings::default());
    for Call { operation, code, .. } in &all {
        let labels = format!("{}{}{code}", operation.verb, operation.path.as_deref().unwrap_or_default());
        assert!(
            labels.len() < 400 && labels.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'?'),
            "{labels}"
        );
    }
    (missed == 0 && !all.is_empty()).then_some(all)
}
