//! Limits the work of decoding a message. The decoder follows any number of compression pointers for each name, so that its time can
//! grow with the square of a message's length.

/// Length of the header.
pub const HEADER: usize = 12;
/// Maximum length of a query. One has a name of at most 255 bytes, and perhaps options and a signature.
pub const MAX_QUERY: usize = 4096;
/// Labels and pointers that may be read for each byte of a message. Many short records of a name with 35 labels need three.
const STEPS_PER_BYTE: usize = 8;
/// The types A, TXT and AAAA, whose data has no names but often looks like pointers, such as `192.168.0.1`.
const WITHOUT_NAMES: [usize; 3] = [1, 16, 28];

fn number(message: &[u8], at: usize) -> Option<usize> {
    Some(usize::from(u16::from_be_bytes(*message.get(at..)?.first_chunk()?)))
}

/// The numbers of questions, answers, authority records and additional records.
fn counts(message: &[u8]) -> [usize; 4] {
    [4, 6, 8, 10].map(|at| number(message, at).unwrap_or(0))
}

/// Counts the steps that the names of a message take, until there are too many.
struct Reader<'a> {
    message: &'a [u8],
    steps_left: usize,
}

impl Reader<'_> {
    /// Reads a name to its end, or to the first error. Returns where the message goes on, unless the error is before the first pointer.
    fn name(&mut self, mut at: usize) -> Option<usize> {
        let (mut start, mut next) = (at, None);
        while let Some(&first) = self.message.get(at).filter(|_| self.steps_left > 0) {
            self.steps_left -= 1;
            match first {
                0 => return next.or(Some(at + 1)),
                1..0x40 => at += 1 + usize::from(first),
                0x40..0xc0 => break,
                0xc0.. => {
                    let target = number(self.message, at).map(|pointer| pointer & 0x3fff);
                    let Some(target) = target.filter(|target| *target < start) else { break };
                    next = next.or(Some(at + 2));
                    (start, at) = (target, target);
                }
            }
        }
        next
    }

    /// Reads all sections, as far as the decoder can get.
    fn sections(&mut self) -> Option<()> {
        let ([questions, answers, authorities, additionals], mut at) = (counts(self.message), HEADER);
        for _ in 0..questions {
            at = self.name(at)? + 4;
        }
        for _ in 0..answers + authorities + additionals {
            let data = self.name(at)? + 10;
            at = data + number(self.message, data - 2)?;
            if WITHOUT_NAMES.contains(&number(self.message, data - 10)?) {
                continue;
            }
            // Where names are in the data depends on the type, so every byte that may begin a pointer counts as one.
            for offset in data..at {
                if *self.message.get(offset)? >= 0xc0 {
                    self.name(offset);
                }
            }
        }
        Some(())
    }
}

/// Whether the time to decode a message is in proportion to its length.
pub fn is_cheap(message: &[u8]) -> bool {
    let mut reader = Reader { message, steps_left: STEPS_PER_BYTE * message.len() };
    reader.sections();
    reader.steps_left > 0
}

/// Whether a query is worth decoding. More than one question has no defined meaning; the few records are those of zone transfers,
/// options and a signature.
pub fn is_plain_query(query: &[u8]) -> bool {
    query.len() <= MAX_QUERY && matches!(counts(query), [1, 0..=1, 0..=1, 0..=2]) && is_cheap(query)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::{Message, OpCode, Query};
    use hickory_proto::rr::rdata::{NULL, PTR};
    use hickory_proto::rr::{Name, RData, Record, RecordType};
    use std::net::{IpAddr, Ipv6Addr};

    /// Read as pointers, the addresses lead to the ID and from there through the whole message.
    #[test]
    fn addresses_are_no_pointers() {
        let name = Name::from_ascii("big.example.").unwrap();
        let mut response = Message::response(0, OpCode::Query);
        response.add_query(Query::query(name.clone(), RecordType::A));
        let record =
            |last| Record::from_rdata(name.clone(), 60, RData::from(IpAddr::from([192, 0, 2, last])));
        response.add_answers((0..200).map(record));
        let mut bytes = response.to_vec().unwrap();
        for id in 0..=u8::MAX {
            bytes[0] = id;
            assert!(is_cheap(&bytes), "{id}");
        }
    }

    #[test]
    fn large_responses_of_real_servers_are_cheap() {
        let long = Name::from(Ipv6Addr::LOCALHOST);
        let kinds: [&dyn Fn(u32) -> RData; 3] = [
            &|index| RData::from(IpAddr::from([192, 12, 192, index as u8])),
            &|_| RData::PTR(PTR(long.clone())),
            &|index| RData::NULL(NULL::with(skep_testing::Random::new(index.into()).bytes(400))),
        ];
        for (data, count) in kinds.into_iter().flat_map(|data| [(data, 1), (data, 100)]) {
            let mut message = Message::response(0xc000, OpCode::Query);
            message.add_query(Query::query(long.clone(), RecordType::ANY));
            message.add_answers((0..count).map(|index| Record::from_rdata(long.clone(), 1, data(index))));
            assert!(is_cheap(&message.to_vec().unwrap()), "{count} of {:?}", data(0));
        }
    }
}
