//! Random histories of configuration changes and requests.

use super::config::Queuing;
use super::queues::Queue;
use super::tests::{level, schema};
use super::*;
use skep_testing::Random;

const LEVELS: [&str; 3] = ["a", "b", "c"];
const USERS: [&str; 5] = ["jane", "joe", "kim", "lee", "max"];

/// Some levels with random limits and queues, and schemas that assign the users to them, existing or not.
fn configuration(random: &mut Random) -> (Vec<PriorityLevel>, Vec<FlowSchema>) {
    let mut levels = Vec::new();
    for name in LEVELS {
        let queues: u32 = 1 + random.below(8);
        let hand_size = 1 + random.below(queues.min(3));
        let queuing = Queuing { queues, hand_size, queue_length_limit: 1 + random.below(4) };
        let response =
            if random.below(4) == 0 { LimitResponse::Reject } else { LimitResponse::Queue(queuing) };
        let mut config = level(name, random.below(20), response);
        config.lendable = random.below(101);
        config.borrowing = (random.below(2) == 0).then(|| random.below(300));
        if random.below(4) > 0 {
            levels.push(config);
        }
    }
    let schemas = USERS.map(|user| schema(user, LEVELS[random.below(3)], &[user]));
    (levels, schemas.into())
}

/// Every occupied seat belongs to one request, and no request waits that could start.
fn check(limiter: &mut Limiter) {
    for (name, level) in &mut limiter.levels {
        let requests: Vec<&Request> =
            limiter.requests.values().filter(|request| request.level == *name).collect();
        let count = |phase: fn(Phase) -> bool| requests.iter().filter(|r| phase(r.phase)).count();
        let seats = |phase: fn(Phase) -> bool| -> u32 {
            requests.iter().filter(|r| phase(r.phase)).map(|r| r.width.seats()).sum()
        };
        let queues = &mut level.queues;
        assert_eq!(queues.seats, seats(|phase| phase != Phase::Waiting));
        assert_eq!(queues.demand() - queues.seats, seats(|phase| phase == Phase::Waiting));
        assert_eq!(queues.waiting as usize, count(|phase| phase == Phase::Waiting));
        assert_eq!(queues.executing as usize, count(|phase| matches!(phase, Phase::Executing(_))));
        assert_eq!(queues.iter().map(Queue::length).sum::<usize>(), queues.waiting as usize);
        let counted: u32 = level.statistics.values().map(|statistics| statistics.requests).sum();
        assert_eq!(counted as usize, requests.len());
        let mut startable = Vec::new();
        queues.dispatch(&mut startable);
        assert!(startable.is_empty(), "level {name} has free seats");
    }
}

#[test]
fn no_seat_is_lost_or_counted_twice() {
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let mut limiter = Limiter::new(30, Duration::ZERO);
        let watch = RequestInfo::parse("GET", "/api/v1/pods", "watch=1");
        // Writes keep seats after their end.
        (0..25).for_each(|_| assert!(limiter.begin_watch(&watch).is_some()));
        let infos = ["GET", "PUT"]
            .map(|method| Arc::new(RequestInfo::parse(method, "/api/v1/namespaces/d/pods/p", "")));
        let (mut now, mut ids) = (Duration::ZERO, Vec::<u64>::new());
        for _ in 0..1_000 {
            now += Duration::from_millis(random.below(20));
            let id = if ids.is_empty() { 0 } else { random.pick(&ids) };
            match random.below(40) {
                0 => {
                    let (levels, schemas) = configuration(&mut random);
                    limiter.configure(levels, schemas, now);
                }
                1 => limiter.adjust(now),
                2 => limiter.expire(Duration::from_secs(5), now),
                3..=20 => {
                    let user = UserInfo::new(USERS[random.below(5)], &[]);
                    let info = &infos[random.below(2)];
                    let list = (random.below(3) == 0).then(|| random.below(12));
                    match limiter.arrive(&user, info, list, now).1 {
                        Outcome::Started(id) | Outcome::Waiting(id) => ids.push(id),
                        Outcome::Rejected(delay) => assert!((1..=32).contains(&delay)),
                    }
                }
                // Any order is allowed, also for requests that have ended long ago.
                21..=33 => {
                    limiter.leave(id, now);
                }
                34..=37 => limiter.release(id, now),
                _ => {
                    limiter.time_out(id, now);
                }
            }
            limiter.started.clear();
            check(&mut limiter);
        }
        for id in ids {
            limiter.leave(id, now);
            limiter.release(id, now);
        }
        assert!(limiter.requests.is_empty(), "seed {seed}");
        limiter.configure(Vec::new(), Vec::new(), now);
        let names: Vec<&str> = limiter.levels.keys().map(|name| &**name).collect();
        assert_eq!(names, ["catch-all", "exempt"], "seed {seed}: unused levels are removed");
        assert!(limiter.levels.values().all(|level| level.queues.demand() == 0), "seed {seed}");
    }
}
