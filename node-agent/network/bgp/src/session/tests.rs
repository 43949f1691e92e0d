//! Messages are compared with bytes that were put together by the RFCs, not by the code under test.

use super::*;
use skep_base::cidr;

const OWN_AS: u32 = 4_200_000_001;
/// Capabilities: IPv4 and IPv6 unicast, AS 65000 in four bytes, graceful restart.
const MODERN: &str = "0104 00010001 0104 00020001 4104 0000fde8 4002 0078";

fn hex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn framed(kind: u8, body: &str) -> Vec<u8> {
    let body = hex(body);
    [&[0xff; 16][..], &(19 + body.len() as u16).to_be_bytes(), &[kind], &body].concat()
}

/// The OPEN of router 192.0.2.1 in AS 65000, with a hold time of 90 s.
fn open(capabilities: &str) -> Vec<u8> {
    let length = hex(capabilities).len();
    framed(1, &format!("04 fde8 005a c0000201 {:02x} 02 {length:02x} {capabilities}", length + 2))
}

fn routes(prefixes: &[&str]) -> Arc<Routes> {
    Arc::new(prefixes.iter().map(|prefix| (cidr::parse(prefix).unwrap(), Arc::default())).collect())
}

/// A session with a clock.
struct Wire {
    session: Session,
    now: Instant,
}

impl Wire {
    fn new(local_as: u32, restart: Restart) -> Self {
        let address = ([192, 0, 2, 1], 179).into();
        let peer = Peer {
            address,
            source: None,
            peer_as: 65000,
            local_as,
            password: None,
            hold_time: 9,
            restart_time: 120,
        };
        let node = NextHops { ipv4: Ipv4Addr::new(10, 0, 0, 2), ipv6: "2001:db8::2".parse().ok() };
        let now = Instant::now();
        Self { session: Session::new(peer, node, [192, 0, 2, 2].into(), restart, now), now }
    }

    /// A session whose OPEN was sent.
    fn opened(local_as: u32) -> Self {
        let mut wire = Self::new(local_as, Restart { is_first: true, is_forwarding_kept: true });
        wire.take();
        wire
    }

    /// A session that has sent all messages up to End-of-RIB.
    fn established(local_as: u32, capabilities: &str) -> Self {
        let mut wire = Self::opened(local_as);
        wire.receive(&[open(capabilities), framed(4, "")].concat()).unwrap();
        assert_eq!(wire.take(), framed(4, ""));
        wire.take();
        wire
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.session.receive(bytes, self.now)
    }

    /// What the session sends next.
    fn take(&mut self) -> Vec<u8> {
        self.session.advance(self.now).unwrap();
        let output = self.session.output().to_vec();
        if !output.is_empty() {
            self.session.sent(output.len(), self.now);
        }
        output
    }

    fn announce(&mut self, routes: Arc<Routes>) -> Vec<u8> {
        self.session.set_routes(routes);
        self.take()
    }
}

/// The lengths of the messages in `bytes`.
fn lengths(mut bytes: &[u8]) -> Vec<usize> {
    std::iter::from_fn(|| {
        let before = bytes.len();
        message::read(&mut bytes).unwrap().map(|_| before - bytes.len())
    })
    .collect()
}

#[test]
fn open_says_whether_forwarding_was_kept() {
    for (is_first, is_forwarding_kept, restart) in [
        (true, true, "8078 00010180 00020180"),
        (true, false, "8078 00010100 00020100"),
        (false, true, "0078 00010180 00020180"),
    ] {
        let body = format!(
            "04 5ba0 0009 0a000002 22 0220 010400010001 010400020001 0200 400a{restart} 4104fa56ea01"
        );
        assert_eq!(Wire::new(OWN_AS, Restart { is_first, is_forwarding_kept }).take(), framed(1, &body));
    }
}

#[test]
fn end_of_rib_follows_all_routes_of_its_family() {
    let mut wire = Wire::opened(OWN_AS);
    let communities = Attributes { standard: [0xffff_ff01].into(), large: [[1, 2, 3]].into(), metric: None };
    let mut all = Routes::clone(&routes(&["2001:db8:1::/48"]));
    all.insert(cidr::parse("198.51.100.7/32").unwrap(), Arc::new(communities));
    assert_eq!(wire.announce(Arc::new(all)), []);
    // In pieces of one byte.
    for byte in [open(MODERN), framed(4, "")].concat() {
        wire.receive(&[byte]).unwrap();
    }
    assert_eq!(wire.take(), framed(4, ""));
    let path = "40010100 4002060201fa56ea01";
    let expected = [
        format!("0000 002a {path} 400304c0000202 c00804ffffff01 c0200c000000010000000200000003 20c6336407"),
        "0000 0000".to_owned(),
        format!("0000 002c 800e1c 000201 10 20010db8000000000000000000000002 00 3020010db80001 {path}"),
        "0000 0006 800f03 000201".to_owned(),
    ];
    assert_eq!(wire.take(), expected.map(|body| framed(2, &body)).concat());
    let established = wire.session.established().unwrap();
    assert_eq!((established.routes, established.is_graceful), (2, true));
}

#[test]
fn path_depends_on_the_peer() {
    for (local_as, capabilities, attributes) in [
        (65000, MODERN, "0015 40010100 400200 400304c0000202 40050400000064"),
        (65001, "", "0012 40010100 4002040201fde9 400304c0000202"),
        (OWN_AS, "", "001b 40010100 40020402015ba0 400304c0000202 c011060201fa56ea01"),
    ] {
        let sent = Wire::established(local_as, capabilities).announce(routes(&["10.1.0.0/23"]));
        assert_eq!(sent, framed(2, &format!("0000 {attributes} 170a0100")), "{local_as}");
    }
    let mut old = Wire::established(OWN_AS, "");
    assert_eq!(old.announce(routes(&["2001:db8:1::/48"])), [], "IPv6 was not agreed");
    assert!(!old.session.established().unwrap().is_graceful);
}

#[test]
fn only_differences_are_sent_until_the_peer_asks_for_all() {
    let mut wire = Wire::established(65001, MODERN);
    let update =
        |prefixes| framed(2, &format!("0000 0014 40010100 40020602010000fde9 400304c0000202 {prefixes}"));
    wire.announce(routes(&["10.0.0.0/8", "11.0.0.0/8", "2001::/16"]));
    assert_eq!(wire.announce(routes(&["10.0.0.0/8", "11.0.0.0/8", "2001::/16"])), []);
    let expected = [update("080c"), framed(2, "0002 080b 0000"), framed(2, "0000 0009 800f06 000201 102001")];
    assert_eq!(wire.announce(routes(&["10.0.0.0/8", "12.0.0.0/8"])), expected.concat());
    wire.receive(&[framed(5, "0001 00 01"), framed(5, "0019 00 46")].concat().repeat(100)).unwrap();
    assert_eq!((wire.take(), wire.take()), (update("080a 080c"), vec![]));
}

#[test]
fn thousands_of_prefixes_fill_their_messages() {
    let most =
        Attributes { standard: (0..201).collect(), large: (0..201).map(|n| [n; 3]).collect(), metric: None };
    for (net, communities, messages) in [
        ("10.0.0.0/8", Attributes::default(), 7),
        ("2001:db8::/32", Attributes::default(), 22),
        ("2001:db8::/32", most, 105),
    ] {
        let (net, communities) = (cidr::parse(net).unwrap(), Arc::new(communities));
        let all = (0..5000).map(|n| (cidr::nth(&net, n).into(), communities.clone())).collect();
        let mut wire = Wire::established(OWN_AS, MODERN);
        assert_eq!(lengths(&wire.announce(Arc::new(all))).len(), messages, "{net}");
        assert!((7..=22).contains(&lengths(&wire.announce(Arc::default())).len()), "{net}");
    }
}

#[test]
fn slow_peer_gets_the_latest_routes_and_one_that_never_reads_is_left() {
    let mut wire = Wire::established(65001, MODERN);
    let mut stall = |seconds| {
        (0..seconds).try_for_each(|second| {
            wire.session.set_routes(routes(&[&format!("10.0.{}.0/24", second % 200)]));
            wire.receive(&framed(4, ""))?;
            wire.session.advance(wire.now)?;
            assert_eq!(lengths(wire.session.output()).len(), 1);
            wire.now += Duration::from_secs(1);
            Ok(())
        })
    };
    assert_eq!((stall(480), stall(1)), (Ok(()), Err(Failure::Stalled)));
    wire.session.sent(wire.session.output().len(), wire.now);
    assert_eq!(lengths(&wire.announce(routes(&["11.0.0.0/8"]))).len(), 2, "one route is new, one is gone");
}

#[test]
fn routes_of_the_peer_take_no_memory() {
    let mut wire = Wire::established(65001, MODERN);
    let table = framed(2, &format!("0000 0004 40010100 {}", "180a0000".repeat(1000))).repeat(1000);
    for piece in table.chunks(16 << 10) {
        wire.receive(piece).unwrap();
        assert!(wire.session.input.capacity() <= 40 << 10);
    }
    assert_eq!((wire.take(), wire.session.input.len()), (vec![], 0));
}

#[test]
fn keepalives_are_sent_until_the_hold_time_expires() {
    let mut wire = Wire::established(65001, MODERN);
    let began = wire.now;
    for seconds in [3, 6] {
        wire.now = wire.session.advance(wire.now).unwrap();
        assert_eq!(((wire.now - began).as_secs(), wire.take()), (seconds, framed(4, "")));
    }
    wire.now = wire.session.advance(wire.now).unwrap();
    assert_eq!(wire.session.advance(wire.now), Err(Failure::HoldTimeExpired));
    assert_eq!(((wire.now - began).as_secs(), wire.session.output()), (9, &framed(3, "0400")[..]));
}

#[test]
fn extended_parameters_and_a_hold_time_of_zero_are_accepted() {
    let mut wire = Wire::opened(65001);
    wire.receive(
        &[framed(1, "04 fde8 0000 c0000201 ff ff 0009 02 0006 010400020001"), framed(4, "")].concat(),
    )
    .unwrap();
    assert_eq!((wire.take(), wire.take()), (framed(4, ""), framed(2, "0000 0006 800f03 000201")));
    wire.now += Duration::from_secs(9999);
    assert_eq!(wire.take(), []);
}

#[test]
fn each_error_of_the_peer_gets_its_notification() {
    let header = |rest| [vec![0xff; 16], hex(rest)].concat();
    let after_open = |message| [open(MODERN), message].concat();
    let established = |message| after_open([framed(4, ""), message].concat());
    for (input, notification) in [
        (b"HTTP/1.1 400 Bad Request\r\n".to_vec(), "0101"),
        (header("0012 04"), "0102 0012"),
        (header("0014 04"), "0102 0014"),
        (header("1001 02"), "0102 1001"),
        (header("001c 01"), "0102 001c"),
        (header("0013 09"), "0103 09"),
        (framed(1, "04 fde8 005a c0000201 05 0200"), "0200"),
        (open("0109 00"), "0200"),
        (open("4102 fde8"), "0200"),
        (framed(1, "03 fde8 005a c0000201 00"), "0201 0004"),
        (open("4104 0001fde8"), "0202"),
        (framed(1, "04 fde8 005a 00000000 00"), "0203"),
        (framed(1, "04 fde8 005a 0a000002 00"), "0203"),
        (framed(1, "04 fde8 005a c0000201 02 0100"), "0204"),
        (framed(1, "04 fde8 0002 c0000201 00"), "0206"),
        (open("0104 00190046"), "0207"),
        (established(framed(2, "0005 0000")), "0301"),
        (established(framed(2, "0000 0001")), "0301"),
        (framed(4, ""), "0501"),
        (after_open(framed(2, "0000 0000")), "0502"),
        (established(open(MODERN)), "0503"),
    ] {
        let mut wire = Wire::opened(65000);
        let failure = wire.receive(&input).unwrap_err();
        assert!(wire.session.output().ends_with(&framed(3, notification)), "{notification}: {failure}");
    }
}

#[test]
fn notification_of_the_peer_is_explained_and_not_answered() {
    for (body, text) in
        [("0202", "does not expect AS 65001"), ("0601 00010100000005", "prefix limit"), ("6364", "99/100")]
    {
        let mut wire = Wire::opened(65001);
        let failure = wire.receive(&framed(3, body)).unwrap_err().to_string();
        assert!(failure.contains(text) && wire.session.output().is_empty(), "{failure}");
    }
}
