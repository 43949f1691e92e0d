//! The attempts of one query at its upstream servers. An attempt that gets no response in time goes on beside the next one, so that a slow
//! server's response is not lost.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_proto::op::{Message, ResponseCode};
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Time without a response after which the next attempt begins.
const INTERVAL: Duration = Duration::from_millis(1500);
/// Total timeout: less than that of clients, which is usually five seconds.
pub(crate) const TOTAL_TIMEOUT: Duration = Duration::from_millis(4500);
/// Minimum number of attempts per query, and the most that go on at a time, each with one socket.
const TRIES: usize = 3;

/// The response that ends a query.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) message: Message,
    /// The position of its server.
    pub(crate) server: usize,
    /// Whether an attempt had no response, or none in time.
    pub(crate) follows_silence: bool,
}

/// Whether a response says that its server has failed, and not whether the name exists.
pub(crate) fn is_failure(message: &Message) -> bool {
    !matches!(message.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
}

/// Asks a number of servers in turn. Returns the first response that is no failure, or else the last failure.
///
/// `attempt` gets the position of a server, and whether an earlier attempt was silent. Its future must end at `ends`.
pub(crate) async fn in_turn<F: Future<Output = io::Result<Message>>>(
    servers: usize,
    ends: Instant,
    attempt: impl Fn(usize, bool) -> F,
) -> Option<Outcome> {
    let mut turns = (0..servers).cycle().take(TRIES.max(servers));
    let mut open = FuturesUnordered::new();
    // A failure would repeat at a second attempt.
    let mut has_failed = vec![false; servers];
    let (mut failure, mut is_silent) = (None, false);
    while has_failed.contains(&false) {
        let may_begin = open.len() < TRIES && Instant::now() < ends;
        let next = may_begin.then(|| turns.find(|server| !has_failed[*server])).flatten();
        if let Some(server) = next {
            let response = attempt(server, is_silent);
            open.push(async move { (server, response.await) });
        }
        let ended = tokio::select! {
            biased;
            ended = open.next() => ended,
            () = sleep_until(Instant::now() + INTERVAL), if next.is_some() => {
                is_silent = true;
                continue;
            }
        };
        match ended {
            None => break,
            Some((_, Err(_))) => is_silent = true,
            Some((server, Ok(message))) => {
                let outcome = Outcome { message, server, follows_silence: is_silent };
                if !is_failure(&outcome.message) {
                    return Some(outcome);
                }
                (has_failed[server], failure) = (true, Some(outcome));
            }
        }
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::OpCode;
    use skep_testing::Random;
    use std::cell::RefCell;
    use std::rc::Rc;
    use tokio::time::{sleep, timeout_at};

    /// The delay of a server in milliseconds, and its code; none if its port is closed.
    type Server = (u64, Option<ResponseCode>);

    /// The code and the time of the result, and each attempt's server and beginning. The clock is simulated.
    async fn ask(servers: &[Server]) -> (Option<ResponseCode>, u64, Vec<(usize, u64)>) {
        let (began, asked, socket) = (Instant::now(), RefCell::new(Vec::new()), Rc::new(()));
        let (ends, elapsed) = (began + TOTAL_TIMEOUT, || began.elapsed().as_millis() as u64);
        let attempt = |server: usize, _| {
            asked.borrow_mut().push((server, elapsed()));
            let ((delay, code), socket) = (servers[server], socket.clone());
            assert!(Rc::strong_count(&socket) - 1 <= TRIES, "too many sockets: {servers:?}");
            async move {
                timeout_at(ends, sleep(Duration::from_millis(delay))).await?;
                drop(socket);
                Ok(Message::error_msg(0, OpCode::Query, code.ok_or(io::ErrorKind::ConnectionRefused)?))
            }
        };
        let outcome = in_turn(servers.len(), ends, attempt).await;
        (outcome.map(|outcome| outcome.message.metadata.response_code), elapsed(), asked.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_useful_response_within_the_total_time_is_the_result() {
        use ResponseCode::{NXDomain, NoError, Refused, ServFail};
        let mut random = Random::new(1);
        for _ in 0..2000 {
            let count = 1 + random.below(5_usize);
            let codes = [Some(NoError), Some(NXDomain), Some(ServFail), Some(Refused), None];
            let mut server = || (random.pick(&[7, 410, 1710, 3210, 4410, 60_000]), random.pick(&codes));
            let servers: Vec<Server> = (0..count).map(|_| server()).collect();
            let (code, took, asked) = ask(&servers).await;
            let response = |&(server, at): &(usize, u64)| Some((at + servers[server].0, servers[server].1?));
            let responses: Vec<_> = asked.iter().filter_map(response).filter(|(at, _)| *at < 4500).collect();
            let useful = responses.iter().filter(|(_, code)| [NoError, NXDomain].contains(code));
            match useful.map(|(at, _)| *at).min() {
                Some(first) => {
                    let code = code.filter(|code| [NoError, NXDomain].contains(code)).unwrap();
                    assert!(took == first && responses.contains(&(first, code)), "{servers:?}");
                }
                None => {
                    assert_eq!(code.is_some(), !responses.is_empty(), "{servers:?}");
                    assert!(took <= 4500 && asked.len() >= count.min(TRIES), "{servers:?}");
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_followed_by_further_attempts_but_a_failure_is_not() {
        assert_eq!(ask(&[(60_000, None)]).await, (None, 4500, vec![(0, 0), (0, 1500), (0, 3000)]));
        let failed = Some(ResponseCode::ServFail);
        assert_eq!(ask(&[(1700, failed)]).await, (failed, 1700, vec![(0, 0), (0, 1500)]));
        assert_eq!(ask(&[(10, failed), (10, failed)]).await, (failed, 20, vec![(0, 0), (1, 10)]));
    }
}
