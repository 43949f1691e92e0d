//! PEM as Go reads it, since clients in Go read what validation has accepted.

use x509_parser::certificate::X509Certificate;

/// A block of PEM.
pub(crate) struct Block<'a> {
    pub(crate) label: &'a str,
    pub(super) has_headers: bool,
    pub(crate) der: Vec<u8>,
}

impl Block<'_> {
    pub(crate) fn is_certificate(&self) -> bool {
        self.label == "CERTIFICATE"
    }

    /// The content as a certificate, whatever the label is.
    pub(super) fn parse(&self) -> Option<X509Certificate<'_>> {
        match x509_parser::parse_x509_certificate(&self.der) {
            Ok(([], certificate)) => Some(certificate),
            _ => None,
        }
    }
}

/// The blocks of a text. Other text and damaged blocks are skipped.
pub(crate) fn blocks(text: &str) -> Vec<Block<'_>> {
    let (mut found, mut open, mut body) = (Vec::new(), None, String::new());
    for line in text.lines().map(|line| line.trim_end_matches([' ', '\t'])) {
        let marker = |start: &str| line.strip_prefix(start)?.strip_suffix("-----");
        if let Some(label) = marker("-----BEGIN ") {
            open = Some(Block { label, has_headers: false, der: Vec::new() });
            body.clear();
        } else if let Some(label) = marker("-----END ") {
            let block = open.take().filter(|block| block.label == label);
            found.extend(
                block.and_then(|block| Some(Block { der: skep_object::go::base64(&body).ok()?, ..block })),
            );
        } else if let Some(block) = &mut open {
            if body.is_empty() && line.contains(':') {
                block.has_headers = true;
            } else {
                body.extend(line.split([' ', '\t']));
            }
        }
    }
    found
}
