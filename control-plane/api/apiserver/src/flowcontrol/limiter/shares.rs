//! Divides the server's seats among priority levels.

use super::config::{LimitResponse, PriorityLevel};

/// Targets are at least this large, so that they have a ratio.
const MIN_TARGET: f64 = 0.001;

/// The limits of a priority level that follow from the configuration, in seats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bounds {
    /// Its share.
    pub(super) nominal: u32,
    /// What remains when others borrow all that they can.
    pub(super) lower: u32,
    /// What it has when it borrows all that it can.
    pub(super) upper: u32,
}

impl Bounds {
    /// The bounds of a level, if all levels together have `shares` shares and the server has `seats` seats.
    pub(super) fn new(level: &PriorityLevel, seats: u32, shares: u64) -> Self {
        let nominal = (u64::from(seats) * u64::from(level.shares)).div_ceil(shares.max(1)) as u32;
        let percent = |percent: u32| (f64::from(nominal) * f64::from(percent) / 100.0).round() as u32;
        let borrowing = level.borrowing.map_or(seats, percent);
        Bounds { nominal, lower: nominal - percent(level.lendable), upper: nominal.saturating_add(borrowing) }
    }
}

/// The maximum number of seats of one request; none if the level does not limit it.
pub(super) fn most_seats(response: LimitResponse, nominal: u32) -> Option<u32> {
    let LimitResponse::Queue(queuing) = response else { return None };
    let part = (f64::from(nominal) * 0.15).ceil() as u32;
    Some(part.min(nominal / queuing.hand_size).max(1))
}

/// What a level without exemption asks for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) bounds: Bounds,
    /// Maximum demand since the last adjustment.
    pub(super) high_watermark: u32,
    /// Smoothed demand.
    pub(super) smoothed: f64,
}

impl Claim {
    /// What it gets at least: its demand, as far as that is within its share.
    fn least(&self) -> u32 {
        self.high_watermark.min(self.bounds.nominal).max(self.bounds.lower)
    }

    /// What it would like to have.
    pub(super) fn target(&self) -> f64 {
        self.smoothed.max(f64::from(self.least())).max(MIN_TARGET)
    }

    /// What it gets if all levels get this fraction of their targets.
    fn at(&self, fraction: f64) -> f64 {
        (self.target() * fraction).min(f64::from(self.bounds.upper)).max(f64::from(self.least()))
    }
}

/// Divides `seats` among the claims; returns the limits, and the fraction of its target that each level gets within its bounds (0 if
/// there are not enough seats for that).
pub(super) fn divide(seats: u32, claims: &[Claim]) -> (Vec<u32>, f64) {
    let sum = |part: fn(&Claim) -> u32| claims.iter().map(|claim| u64::from(part(claim))).sum::<u64>();
    let (lower, least, seats) = (sum(|claim| claim.bounds.lower), sum(Claim::least), u64::from(seats));
    if seats <= lower {
        return (claims.iter().map(|claim| claim.bounds.lower).collect(), 0.0);
    }
    if seats <= least {
        // Each level gets the same part of what it needs beyond its lower bound.
        let part = (seats - lower) as f64 / (least - lower) as f64;
        let limit = |claim: &Claim| {
            claim.bounds.lower + (f64::from(claim.least() - claim.bounds.lower) * part).round() as u32
        };
        return (claims.iter().map(limit).collect(), 0.0);
    }
    let fraction = fair_fraction(seats as f64, claims);
    (claims.iter().map(|claim| claim.at(fraction).round() as u32).collect(), fraction)
}

/// The fraction of the targets at which the claims get `seats` in all. The sum grows linearly between the fractions at which a claim
/// reaches one of its bounds.
fn fair_fraction(seats: f64, claims: &[Claim]) -> f64 {
    let sum_at = |fraction: f64| claims.iter().map(|claim| claim.at(fraction)).sum::<f64>();
    let turns = |claim: &Claim| {
        [f64::from(claim.least()), f64::from(claim.bounds.upper)].map(|bound| bound / claim.target())
    };
    let mut turns: Vec<f64> = claims.iter().flat_map(turns).collect();
    turns.sort_by(f64::total_cmp);
    let mut before = (0.0, sum_at(0.0));
    for turn in turns {
        let sum = sum_at(turn);
        if sum >= seats && sum > before.1 {
            return before.0 + (turn - before.0) * (seats - before.1).max(0.0) / (sum - before.1);
        }
        before = (turn, sum);
    }
    // All levels have their upper bound.
    before.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(lower: u32, nominal: u32, demand: u32) -> Claim {
        let bounds = Bounds { nominal, lower, upper: nominal + 600 };
        Claim { bounds, high_watermark: demand, smoothed: demand.into() }
    }

    #[test]
    fn idle_levels_lend_their_seats_to_busy_ones() {
        // The first lends nothing, the second most of its seats; the third needs more than its share.
        let (limits, _) = divide(600, &[claim(100, 100, 0), claim(50, 300, 10), claim(100, 200, 1000)]);
        assert_eq!(limits.iter().sum::<u32>(), 600);
        assert!(limits[0] >= 100 && limits[1] >= 50 && limits[2] >= 400, "{limits:?}");
    }

    #[test]
    fn owners_get_their_share_back() {
        let (limits, _) = divide(600, &[claim(10, 300, 1000), claim(10, 300, 300)]);
        assert_eq!(limits, [300, 300]);
        let (limits, _) = divide(600, &[claim(10, 300, 1000), claim(10, 300, 200)]);
        assert!(limits[1] >= 200, "{limits:?}");
    }

    #[test]
    fn exempt_requests_leave_at_least_the_lower_bounds() {
        let claims = [claim(100, 200, 500), claim(50, 300, 500)];
        assert_eq!(divide(0, &claims), (vec![100, 50], 0.0));
        // Half of what is between the lower bounds and the shares.
        assert_eq!(divide(325, &claims), (vec![150, 175], 0.0));
    }

    #[test]
    fn bounded_levels_borrow_no_more_than_they_may() {
        let mut bounded = claim(100, 100, 1000);
        bounded.bounds.upper = 150;
        let (limits, _) = divide(600, &[bounded, claim(10, 500, 0)]);
        assert_eq!(limits, [150, 450]);
        assert_eq!(divide(600, &[bounded]).0, [150], "nobody can use the rest");
    }
}
