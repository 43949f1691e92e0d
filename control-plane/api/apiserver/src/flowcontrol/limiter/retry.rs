//! When a rejected client should try again: later, the longer requests of its priority level are rejected.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum delay in seconds.
const LONGEST: u64 = 32;

/// The delay for the clients of a priority level.
#[derive(Debug)]
pub(super) struct RetryDelay {
    seconds: u64,
    /// The last seconds with rejections, and their number.
    rejections: VecDeque<(u64, u64)>,
    /// The second in which the delay was last doubled.
    doubled: Option<u64>,
}

impl RetryDelay {
    /// The delay before the first rejection.
    pub(super) fn new() -> Self {
        RetryDelay { seconds: 1, rejections: VecDeque::new(), doubled: None }
    }

    /// Counts a rejection; returns the delay in seconds.
    pub(super) fn reject(&mut self, now: Duration) -> u32 {
        let second = now.as_secs();
        match self.rejections.back_mut() {
            Some((last, count)) if *last == second => *count += 1,
            _ => {
                self.update(second);
                self.rejections.push_back((second, 1));
            }
        }
        self.seconds as u32
    }

    /// Doubles the delay after at least three rejections in each of its seconds, on average. With less than one it is reduced.
    fn update(&mut self, second: u64) {
        let kept = (2 * self.seconds).min(LONGEST);
        self.rejections.retain(|(past, _)| second.saturating_sub(*past) <= kept);
        let recent = self.rejections.iter().filter(|(past, _)| second.saturating_sub(*past) <= self.seconds);
        let count: u64 = recent.map(|(_, count)| count).sum();
        let may_double = self.doubled.is_none_or(|doubled| second.saturating_sub(doubled) >= self.seconds);
        if may_double && count >= 3 * self.seconds {
            self.seconds = (2 * self.seconds).min(LONGEST);
            self.doubled = Some(second);
        } else if count < self.seconds {
            self.seconds = (self.seconds - 1).max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_follows_the_number_of_rejections() {
        let mut delay = RetryDelay::new();
        let mut reject = |second: u64, count: u64| {
            (0..count).map(|_| delay.reject(Duration::from_secs(second))).last().unwrap()
        };
        assert_eq!(reject(10, 100), 1, "the current second does not count yet");
        assert_eq!(reject(11, 100), 2);
        assert_eq!(reject(12, 100), 2, "doubled only once in two seconds");
        assert_eq!(reject(13, 100), 4);
        let longest = (14..200).map(|second| reject(second, 200)).max();
        assert_eq!(longest, Some(32));
        let later: Vec<u32> = (0..40).map(|at| reject(1000 + 100 * at, 1)).collect();
        assert_eq!((later[0], later[1], later[39]), (31, 30, 1));
    }
}
